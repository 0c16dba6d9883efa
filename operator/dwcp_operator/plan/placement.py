"""Spreads members over nodes and zones: where new ones start, and which ones move or are replaced.

One measure decides all three: how crowded a node is, given where the other members are. A new
member takes the least crowded node. A member gives up its node only for one that is strictly less
crowded. Every change improves the spread, so members cannot move in circles. If somebody undoes a
move, the platform pauses the moves in that zone (kube/moves.py).

If the volume can follow, the member moves: it restarts on the other node (roll.py). Otherwise it is
replaced, which copies all data. A volume that is tied to a zone is given up only to even out the
zones. An emptier node elsewhere is no reason, because its own zone may soon have one too.

Only the scheduler knows whether a node has room and a volume. If it refuses a place, the platform
hides those nodes for a while (kube/placement.py). A replacement for the spread is then given up.
Any other new member starts wherever it can, because a repair matters more than the spread.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from dwcp.wire.quorum import down_max
from dwcp_operator.plan.observation import Desired, MemberObserved, Node, NodeState, Observed


@dataclass(frozen=True, slots=True)
class Place:
    """Any node of a zone, except for the avoided ones. None stands for nodes without a zone."""

    zone: str | None
    avoided: tuple[str, ...]


class Crowding(NamedTuple):
    """How bad a node is for one more member. Earlier fields weigh more."""

    is_outside_zones: bool
    excess: int
    in_zone: int
    on_node: int

    @property
    def of_zone(self) -> tuple[bool, int]:
        """The part that all nodes of a zone share."""
        return self.is_outside_zones, self.in_zone


def crowding(desired: Desired, node: Node, others: Sequence[Node]) -> Crowding:
    """How bad this node is for one more member. `others` has the node of each other member."""
    on_node = others.count(node) if node.name else 0
    in_zone = sum(other.zone == node.zone for other in others)
    # `excess` counts the members on this node beyond what the cluster can lose. It weighs more than
    # even zones, because nodes fail more often than zones.
    excess = max(0, on_node + 1 - down_max(desired.count, desired.trust))
    return Crowding(desired.has_zones and node.zone is None, excess, in_zone, on_node)


def place(desired: Desired, observed: Observed, voters: tuple[str, ...], name: str) -> Place | None:
    """Where the member `name` must start. None leaves the choice to the scheduler.

    `voters` are all members after the present change.
    """
    is_founding = observed.genesis is None and not desired.adopt
    new = observed.own(voters) if is_founding else observed.joining
    members = [m for m in (*observed.members, *observed.joining) if m.name in voters]
    settled = [_node_of(m) for m in members if m.node]
    planned = list(settled)
    # Those that already wait for a zone come first, so that the others plan around them.
    for member in sorted(new, key=lambda m: m.zone is None):
        nodes = [node for node in observed.nodes if member.zone in (None, node.zone)]
        if member.node or member.was_refused or member.name not in voters or not nodes:
            continue
        best = min(nodes, key=lambda node: crowding(desired, node, planned))
        if member.name == name:
            fuller = {n.name for n in settled if n.name and settled.count(n) > planned.count(best)}
            return Place(best.zone, tuple(sorted(fuller)))
        planned.append(best)
    return None


def moves(
    desired: Desired, observed: Observed, members: Sequence[MemberObserved]
) -> dict[str, Place]:
    """The members that could take their volumes to a better node, each with that node's zone."""
    if any(member.node_state is not NodeState.READY for member in members):
        return {}  # a drain is about to move members, and needs the disruption budget
    if observed.dns_problem is not None:
        return {}  # a restarted member would not find the others
    places = {}
    for member in members:
        if member.reach is None or member.zone in observed.resting_zones:
            continue
        if better := _better_nodes(desired, member, members, member.reach.nodes):
            places[member.name] = Place(better[0].zone, ())
    return places


def crowded(desired: Desired, observed: Observed, members: Sequence[MemberObserved]) -> list[str]:
    """The worst-placed members among those that need a new volume to reach a better node."""
    nodes = observed.nodes
    learner = next(iter(observed.joining), None)
    # If a running member's node seems gone, our list of nodes is out of date.
    if any(not m.node or m.node_state is NodeState.GONE for m in members):
        return []
    if learner and (learner.was_refused or (learner.cause and not learner.node)):
        return []
    if learner and learner.node:
        is_usable = learner.node_state not in (NodeState.NOT_READY, NodeState.CORDONED)
        nodes = (_node_of(learner),) if is_usable else ()
    if not learner and (observed.dns_problem or moves(desired, observed, members)):
        return []
    ranks = {}
    for member in members:
        # An autoscaler cannot take a zonal volume back to its old zone, so no pause is needed.
        may_be_undone = member.reach is None or member.reach.is_local
        if not learner and may_be_undone and member.zone in observed.resting_zones:
            continue
        others = [_node_of(m) for m in members if m is not member]
        better = _better_nodes(desired, member, members, nodes)
        if better and all(_needs_new_volume(desired, member, node, others) for node in better):
            ranks[member.name] = crowding(desired, _node_of(member), others)
    return [name for name, rank in ranks.items() if rank == max(ranks.values())]


def _better_nodes(
    desired: Desired,
    member: MemberObserved,
    members: Sequence[MemberObserved],
    nodes: Sequence[Node],
) -> list[Node]:
    """The least crowded of these nodes, if they are better than the member's own."""
    # This runs in every round, and in a large pool most nodes differ only in their name.
    used = {m.node for m in members}
    distinct = {(n.zone, n.name if n.name in used else False): n for n in nodes}.values()
    others = [_node_of(m) for m in members if m is not member]
    ranks = {node: crowding(desired, node, others) for node in distinct}
    present = crowding(desired, _node_of(member), others)
    best = min(ranks.values(), default=present)
    return [node for node in ranks if ranks[node] == best] if best < present else []


def _needs_new_volume(
    desired: Desired, member: MemberObserved, node: Node, others: Sequence[Node]
) -> bool:
    """True if moving to this node needs a new volume, and is worth copying the data."""
    present = crowding(desired, _node_of(member), others)
    evens_zones = crowding(desired, node, others).of_zone < present.of_zone
    if member.reach is None:
        return evens_zones and desired.has_zones  # the user has asked for these zones
    return member.reach.is_local or (evens_zones and node.zone not in member.reach.zones)


def _node_of(member: MemberObserved) -> Node:
    """The member's node. If we cannot list the nodes, it has no name, so only its zone counts."""
    return Node(member.node if member.node_state else None, member.zone)
