"""Which nodes can use a member's volume, according to its PersistentVolume's node affinity.

Counting the matching nodes is not enough: a zone may have one node, or none for a while. So the
names of the labels count too. Each storage driver has its own, such as
topology.ebs.csi.aws.com/zone or topology.topolvm.io/node.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from dwcp_operator.kube.api import CLAIM, ApiError, Kind, KubeApi
from dwcp_operator.kube.nodes import KubeNode
from dwcp_operator.kube.objects.names import Object
from dwcp_operator.kube.snapshot import KubeSnapshot

VOLUME: Final = Kind("v1", "PersistentVolume")
_NODE_KEY_ENDINGS: Final = ("hostname", "node", "nodename", "nodeid", "metadata.name")
_AREA_KEY_ENDINGS: Final = ("zone", "region", "location")


@dataclass(frozen=True, slots=True)
class KubeVolume:
    """The name and spec of a PersistentVolume."""

    name: str
    spec: Object

    @property
    def _terms(self) -> list[Object]:
        required = self.spec.get("nodeAffinity", {}).get("required", {})
        return list(required.get("nodeSelectorTerms", ()))

    def nodes_among(self, nodes: Mapping[str, KubeNode]) -> list[str]:
        """The names of the nodes that the affinity allows."""
        terms = self._terms
        return [name for name, node in nodes.items() if node.matches(terms)]

    def is_local(self, node_count: int) -> bool | None:
        """Whether only one node can ever use it, if this many do now. None if that is unknown."""
        if not self._terms:
            return "hostPath" in self.spec  # on another node, the directory would be empty
        rules = [rule for term in self._terms for part in term.values() for rule in part]
        node_rules = [rule for rule in rules if rule["key"].lower().endswith(_NODE_KEY_ENDINGS)]
        named_nodes = {name for rule in node_rules for name in rule.get("values", ())}
        if len(named_nodes) == 1:
            return True
        if node_count > 1 or all(rule["key"].endswith(_AREA_KEY_ENDINGS) for rule in rules):
            return False
        return None


class VolumeCache:
    """Reads each of a cluster's volumes once, because a volume stays where it was created."""

    def __init__(self) -> None:
        self._known: dict[str, KubeVolume] = {}

    async def read(self, api: KubeApi, snapshot: KubeSnapshot) -> Mapping[str, KubeVolume]:
        """The volumes by member, without those that are not bound or cannot be read."""
        volumes = {}
        for member in snapshot.subject.everyone:
            claim = snapshot.find(CLAIM, snapshot.subject.claim(member)) or {}
            name = claim.get("spec", {}).get("volumeName")
            known = self._known.get(member)
            if known is not None and known.name == name:
                volumes[member] = known
            elif name:
                try:
                    raw = await api.get(VOLUME, None, name)
                except ApiError:
                    continue  # repairs go on, and this member is not replaced early
                if raw is not None:
                    volumes[member] = KubeVolume(name, raw["spec"])
        self._known = volumes
        return volumes
