"""The list of nodes, which all clusters of an operator share.

Nodes are not watched: kubelets update them all the time, and kopf would keep each one in memory.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from dwcp_operator.kube.api import ApiError, Kind, KubeApi
from dwcp_operator.kube.objects.names import Object
from dwcp_operator.plan.observation import NodeState

NODE: Final = Kind("v1", "Node")
REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
AGE_S_MIN: Final = 5.0
NODES_PER_S: Final = 10
"""A longer list is kept for longer, so that reading it costs the same in any Kubernetes cluster."""


@dataclass(frozen=True, slots=True)
class KubeNode:
    """What placement needs to know of a Node."""

    labels: Mapping[str, str]
    taints: list[Object]
    state: NodeState

    def has(self, labels: Mapping[str, str]) -> bool:
        """True if a node selector selects this node."""
        return labels.items() <= self.labels.items()

    def suits(self, spec: Object) -> bool:
        """Whether a Pod with this spec is worth a try. The scheduler checks much more."""
        required = spec.get("affinity", {}).get("nodeAffinity", {}).get(REQUIRED, {})
        terms = required.get("nodeSelectorTerms") or [{}]
        return (
            self.state is NodeState.READY
            and self.has(spec.get("nodeSelector", {}))
            and any(all(map(self._meets, term.get("matchExpressions", ()))) for term in terms)
            and all(_is_tolerated(taint, spec.get("tolerations", [])) for taint in self.taints)
        )

    def _meets(self, rule: Object) -> bool:
        value = self.labels.get(rule.get("key", ""))
        is_in, exists = value in rule.get("values", ()), value is not None
        results = {"In": is_in, "NotIn": not is_in, "Exists": exists, "DoesNotExist": not exists}
        return results.get(rule.get("operator", ""), True)


def _is_tolerated(taint: Object, tolerations: list[Object]) -> bool:
    return taint["effect"] == "PreferNoSchedule" or any(
        all(one.get(field) in (None, "", taint[field]) for field in ("key", "effect"))
        and (one.get("operator") == "Exists" or one.get("value", "") == taint.get("value", ""))
        for one in tolerations
    )


class Nodes:
    """Reads the nodes when somebody asks for them and the last list is too old."""

    def __init__(self) -> None:
        self._known: Mapping[str, KubeNode] = {}
        self._due_s = 0.0
        self._lock = asyncio.Lock()

    async def read(self, api: KubeApi) -> Mapping[str, KubeNode]:
        """The nodes by name. Empty without permission; after another error, the last list."""
        async with self._lock:
            if time.monotonic() >= self._due_s:
                try:
                    self._known = {n["metadata"]["name"]: _node(n) async for n in api.each(NODE)}
                except ApiError as error:
                    self._known = {} if error.is_refusal else self._known
                self._due_s = time.monotonic() + max(AGE_S_MIN, len(self._known) / NODES_PER_S)
            return self._known


def _node(raw: Object) -> KubeNode:
    spec, conditions = raw.get("spec", {}), raw.get("status", {}).get("conditions", ())
    is_ready = any((c["type"], c["status"]) == ("Ready", "True") for c in conditions)
    health = NodeState.READY if is_ready else NodeState.NOT_READY
    state = NodeState.CORDONED if spec.get("unschedulable") else health
    return KubeNode(raw["metadata"].get("labels", {}), spec.get("taints", []), state)
