"""Decides where a new member runs, and which member leaves for the sake of the spread.

One measure decides both: how crowded a node is, given where the other members are. A new member
takes the least crowded node. A member moves, by being replaced, only to a node that is strictly
less crowded than its own. Each move thus lowers a sum over all nodes and zones, and the moves end.

Only the scheduler knows whether a node has room and a volume. If it refuses a place, the platform
hides those nodes for a while (kube/placement.py). A move is then given up. Any other new
member starts wherever it can, because a repair matters more than the spread.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dwcp.wire.quorum import down_max
from dwcp_operator.plan.observation import Desired, MemberObserved, Node, NodeState, Observed


@dataclass(frozen=True, slots=True)
class Place:
    """Any node of a zone, except for the avoided ones. None stands for nodes without a zone."""

    zone: str | None
    avoided: tuple[str, ...]


def crowding(desired: Desired, node: Node, others: Sequence[Node]) -> tuple[int, ...]:
    """How bad this node is for one more member. `others` has the node of each other member."""
    on_node = others.count(node) if node.name else 0
    in_zone = sum(other.zone == node.zone for other in others)
    # Nodes fail more often than zones, so even zones are not worth a node whose loss stops writes.
    excess = max(0, on_node + 1 - down_max(desired.count, desired.trust))
    return desired.has_zones and node.zone is None, excess, in_zone, on_node


def place(desired: Desired, observed: Observed, voters: tuple[str, ...], name: str) -> Place | None:
    """Where one of the next `voters` must start. None leaves the choice to the scheduler."""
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


def crowded(desired: Desired, observed: Observed, members: Sequence[MemberObserved]) -> list[str]:
    """Of the members that could have a better place, those with the worst one."""
    nodes, learner = observed.nodes, next(iter(observed.joining), None)
    # A running member's node is only missing from a list that is out of date.
    if any(not m.node or m.node_state is NodeState.GONE for m in members):
        return []
    if learner and (learner.was_refused or (learner.cause and not learner.node)):
        return []
    if learner and learner.node:
        is_usable = learner.node_state not in (NodeState.NOT_READY, NodeState.CORDONED)
        nodes = (_node_of(learner),) if is_usable else ()
    # This runs in every round, and in a large pool most nodes differ only in their name.
    used = {m.node for m in members}
    distinct = {(n.zone, n.name in used and n.name): n for n in nodes}.values()
    ranks = {}
    for member in members:
        others = [_node_of(m) for m in members if m is not member]
        rank = crowding(desired, _node_of(member), others)
        if any(crowding(desired, node, others) < rank for node in distinct):
            ranks[member.name] = rank
    return [name for name, rank in ranks.items() if rank == max(ranks.values())]


def _node_of(member: MemberObserved) -> Node:
    """Without a list of nodes only zones count, since nobody knows of a node that is emptier."""
    return Node(member.node if member.node_state else None, member.zone)
