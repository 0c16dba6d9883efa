"""Where one cluster's members are, and which places the scheduler has refused.

A new member's first Pod is pinned to the place that the planner chose. Refusals are kept only in
memory: a new operator tries each place once more.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Final

import msgspec

from dwcp.limits import Backoff
from dwcp_operator.kube.api import CLAIM, POD, ApiError, Kind, KubeApi
from dwcp_operator.kube.causes import age_s
from dwcp_operator.kube.objects.names import Object
from dwcp_operator.kube.objects.pod import ZONE_LABEL
from dwcp_operator.kube.objects.site import is_local
from dwcp_operator.kube.snapshot import KubeSnapshot
from dwcp_operator.plan.observation import CauseReason, MemberObserved, Node, NodeState
from dwcp_operator.plan.placement import Place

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


class NodeCache:
    """Reads the nodes when somebody asks for them and the last list is too old.

    Nodes are not watched: kubelets update them all the time, and kopf would keep each one in
    memory.
    """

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


PLACE: Final = "dwcp.dev/place"
"""Annotation: the place to which a Pod is pinned."""
ROOM_WAIT_S: Final = 15
"""Long enough for a node autoscaler to see the Pod. A node that it adds later leads to a move."""
START_WAIT_S: Final = 300
"""The same for a Pod that has a node, but cannot start there."""
RETRY: Final = Backoff(120_000, 3_600_000)


class Places:
    """The places of one cluster. `usable` are the nodes that are worth a try for a new member."""

    def __init__(self) -> None:
        self.usable: tuple[Node, ...] = ()
        self._nodes: Mapping[str, KubeNode] = {}
        self._zones: Mapping[str, Mapping[str, str]] = {}
        self._generation: int | None = None
        self._last: dict[str, Node] = {}
        """Where each member last ran. Its volume may tie it to that node."""
        self._refused: set[str] = set()
        self._asked: dict[str, tuple[Place, float]] = {}
        """Pinned Pods that do not exist yet, and when we first tried to create them."""
        self._retries: dict[Node, tuple[int, float]] = {}
        """For each suitable node: how often it had no room, and when to try it again."""

    def update(self, snapshot: KubeSnapshot, nodes: Mapping[str, KubeNode]) -> None:
        """Take in a new snapshot, which has its causes."""
        subject, now_s = snapshot.subject, time.monotonic()
        if self._generation is None and snapshot.status is not None:
            self._last = {m.name: Node(m.node, m.zone) for m in snapshot.status.members}
        if self._generation != snapshot.generation:  # the new spec may need less room
            self._generation, self._retries, self._refused = snapshot.generation, {}, set()
        self._nodes = nodes
        self._zones = {one.name: one.node_selector for one in subject.cluster.spec.placement.zones}
        self._last = {m: n for m, n in self._last.items() if snapshot.find(CLAIM, subject.claim(m))}
        self._retries = {n: self._retries.get(n, (0, now_s)) for n in self._suitable(snapshot)}
        new = set(subject.joining if subject.present else subject.everyone)
        self._refused &= new
        absent = {name for name in new - self._refused if not snapshot.find(POD, name)}
        self._asked = {name: one for name, one in self._asked.items() if name in absent}
        for name in new - self._refused:
            if place := self._refused_place(snapshot, name):
                self._refused.add(name)
                self._back_off(place, now_s)
        self.usable = tuple(node for node, (_, due_s) in self._retries.items() if due_s <= now_s)

    def _back_off(self, place: Place, now_s: float) -> None:
        for node, (count, due_s) in self._retries.items():
            if node.zone == place.zone and node.name not in place.avoided and due_s <= now_s:
                self._retries[node] = (count + 1, now_s + RETRY.wait_s(count))

    def _suitable(self, snapshot: KubeSnapshot) -> list[Node]:
        if is_local(snapshot.subject):
            return []  # its members belong on one node
        spec, known = _template(snapshot), self._nodes
        nodes = [Node(name, self._zone(n.labels)) for name, n in known.items() if n.suits(spec)]
        for zone, labels in self._zones.items():
            # We may not list its nodes, or an autoscaler has yet to create the first.
            if not any(node.has(labels) for node in known.values()):
                nodes.append(Node(None, zone))
        return [node for node in nodes if node.zone or not self._zones]

    def _zone(self, labels: Mapping[str, str]) -> str | None:
        names = (name for name, wanted in self._zones.items() if wanted.items() <= labels.items())
        return next(names, None) if self._zones else labels.get(ZONE_LABEL)

    def _refused_place(self, snapshot: KubeSnapshot, name: str) -> Place | None:
        if asked := self._asked.get(name):  # a quota or an admission policy may refuse the Pod
            return asked[0] if time.monotonic() - asked[1] >= ROOM_WAIT_S else None
        pod = snapshot.find(POD, name)
        if pod is None or (place := _place_of(pod)) is None:
            return None
        node = pod["spec"].get("nodeName")
        if node in self._nodes and self._zone(self._nodes[node].labels) != place.zone:
            return place  # zones overlap, and the next try would end in the same way
        is_late = age_s(pod) >= (START_WAIT_S if node else ROOM_WAIT_S)
        cause = snapshot.causes.get(name)
        if cause is None or (cause.may_pass and cause.reason is not CauseReason.UNSCHEDULABLE):
            return None  # a slow disk would be just as slow in another place
        return place if is_late else None

    def located(self, snapshot: KubeSnapshot, member: MemberObserved) -> MemberObserved:
        """The member with its node and zone. A Pod whose place was refused counts as ended."""
        pod = snapshot.find(POD, member.name) or {"metadata": {}, "spec": {}}
        place, last = _place_of(pod), self._last.get(member.name, Node(None, None))
        name = pod["spec"].get("nodeName") or last.name
        state: NodeState | None
        if node := self._nodes.get(name or ""):
            zone, state = self._zone(node.labels), node.state
            if state is NodeState.READY and not node.suits(_template(snapshot)):
                state = NodeState.EXCLUDED if any(n.name for n in self._retries) else state
        else:
            labels = {**pod["metadata"].get("labels", {}), **pod["spec"].get("nodeSelector", {})}
            earlier = last.zone if name and name == last.name else None
            zone = place.zone if place else self._zone(labels) or earlier
            zone = zone if zone in self._zones or not self._zones else None
            state = NodeState.GONE if name and self._nodes else None
        self._last[member.name], was_refused = Node(name, zone), member.name in self._refused
        if place and was_refused:
            member = replace(member, running=False)
        if place and not name and member.name in snapshot.subject.joining:
            member = replace(member, cause=None)  # no room at the first try is no fault
        return replace(member, node=name, zone=zone, node_state=state, was_refused=was_refused)

    def pinned(self, pod: Object, member: MemberObserved, place: Place | None) -> Object:
        """The Pod, restricted to the place. Without one, it stays in spec.placement's zones."""
        pod, zone = deepcopy(pod), place.zone if place else member.zone
        spec = pod["spec"]
        if zone and zone in self._zones:
            spec["nodeSelector"] = {**spec.get("nodeSelector", {}), **self._zones[zone]}
        elif place:
            _require(spec, "matchExpressions", [[_is(ZONE_LABEL, zone)]])
        elif not member.node:  # one outside the zones must restart there, until it has moved
            zones = [[_is(*label) for label in labels.items()] for labels in self._zones.values()]
            _require(spec, "matchExpressions", zones)
        if place:
            self._asked.setdefault(member.name, (place, time.monotonic()))
            pod["metadata"]["annotations"][PLACE] = msgspec.json.encode(place).decode()
            others = [_is("metadata.name", name) | {"operator": "NotIn"} for name in place.avoided]
            _require(spec, "matchFields", [others])
        return pod


def _template(snapshot: KubeSnapshot) -> Object:
    template = snapshot.subject.cluster.spec.pod_template
    return (template.spec if template else None) or {}


def _place_of(pod: Object) -> Place | None:
    try:
        return msgspec.json.decode(pod["metadata"]["annotations"][PLACE], type=Place)
    except (KeyError, msgspec.DecodeError):
        return None


def _is(key: str, value: str | None) -> Object:
    if value is None:
        return {"key": key, "operator": "DoesNotExist"}
    return {"key": key, "operator": "In", "values": [value]}


def _require(spec: Object, field: str, choices: list[list[Object]]) -> None:
    """Require one of the choices too. Terms are alternatives, so each of the user's gets ours."""
    if choices and all(choices):
        required = spec["affinity"].setdefault("nodeAffinity", {}).setdefault(REQUIRED, {})
        terms = required.get("nodeSelectorTerms") or [{}]
        both = [{**t, field: [*t.get(field, ()), *rules]} for t in terms for rules in choices]
        required["nodeSelectorTerms"] = both
