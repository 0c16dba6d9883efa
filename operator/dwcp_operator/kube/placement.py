"""Where one cluster's members are, and which places the scheduler has refused.

A new member's first Pod is pinned to the place that the planner chose. Refusals are kept only in
memory: a new operator tries each place once more.

A Pod that moves is pinned only to a zone. Its anti-affinity leads it to the emptiest node there,
and it can return to its old node if no other has room.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import replace
from typing import Final

import msgspec

from dwcp.limits import Backoff
from dwcp_operator.kube.api import CLAIM, POD
from dwcp_operator.kube.causes import age_s
from dwcp_operator.kube.nodes import REQUIRED, KubeNode
from dwcp_operator.kube.objects.names import Object
from dwcp_operator.kube.objects.pod import ZONE_LABEL
from dwcp_operator.kube.objects.site import is_local
from dwcp_operator.kube.snapshot import KubeSnapshot
from dwcp_operator.kube.volumes import KubeVolume
from dwcp_operator.plan.observation import CauseReason, MemberObserved, Node, NodeState, Reach
from dwcp_operator.plan.placement import Place

PLACE: Final = "dwcp.dev/place"
"""Annotation: the place to which a Pod is pinned."""
ROOM_WAIT_S: Final = 15
"""Long enough for the cluster autoscaler to see the Pod. A node that it adds later leads to a move.
Karpenter ignores a Pod that avoids nodes by name, so it acts only on the next, unpinned Pod."""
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
        self._reaches: dict[str, Reach | None] = {}
        self._destinations: dict[str, Place] = {}
        """For the next Pod of a member that was stopped to move."""

    def update(
        self,
        snapshot: KubeSnapshot,
        nodes: Mapping[str, KubeNode],
        volumes: Mapping[str, KubeVolume],
    ) -> None:
        """Take in a new snapshot, which has its causes."""
        subject = snapshot.subject
        now_s = time.monotonic()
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
        self._reaches = {member: self._reach(volume) for member, volume in volumes.items()}

    def _reach(self, volume: KubeVolume) -> Reach | None:
        names = set(volume.nodes_among(self._nodes))
        is_local_volume = volume.is_local(len(names))
        if is_local_volume is None:
            return None
        if is_local_volume:
            return Reach(volume.name, is_local=True)
        zones = frozenset(self._zone(self._nodes[name].labels) for name in names)
        staying = {name for name in names if not self._nodes[name].is_unneeded}
        nodes = tuple(node for node in self.usable if node.name in staying)
        return Reach(volume.name, is_local=False, zones=zones, nodes=nodes)

    def send(self, member: str, place: Place) -> None:
        """Pin the member's next Pod to this place. One member moves at a time."""
        self._destinations = {member: place}

    def _back_off(self, place: Place, now_s: float) -> None:
        for node, (count, due_s) in self._retries.items():
            if node.zone == place.zone and node.name not in place.avoided and due_s <= now_s:
                self._retries[node] = (count + 1, now_s + RETRY.wait_s(count))

    def _suitable(self, snapshot: KubeSnapshot) -> list[Node]:
        if is_local(snapshot.subject):
            return []  # its members belong on one node
        spec = _template(snapshot)
        known = self._nodes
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
        place = _place_of(pod)
        last = self._last.get(member.name, Node(None, None))
        name = pod["spec"].get("nodeName") or last.name
        state: NodeState | None
        if node := self._nodes.get(name or ""):
            zone = self._zone(node.labels)
            has_allowed_nodes = any(allowed.name for allowed in self._retries)
            state = node.state_for(_template(snapshot)) if has_allowed_nodes else node.state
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
        if place and member.is_unschedulable and member.name in (snapshot.subject.present or ()):
            member = replace(member, running=False)  # a voter does not wait for a better place
        return replace(
            member,
            node=name,
            zone=zone,
            node_state=state,
            was_refused=was_refused,
            reach=self._reaches.get(member.name),
            is_on_dead_node=node is not None and node.is_down and "nodeName" in pod["spec"],
        )

    def pinned(self, pod: Object, member: MemberObserved, place: Place | None) -> Object:
        """The Pod, restricted to the place. Without one, it stays in spec.placement's zones."""
        pod = deepcopy(pod)
        place = self._destinations.pop(member.name, place)
        zone = place.zone if place else member.zone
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
