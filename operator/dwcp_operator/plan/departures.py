"""Decides which members must leave the cluster, and why. change.py plans their replacement.

A member leaves:

- at once, if its volume or log is lost, if it is proven to lie, or if the user asks.
- after `replace_after_ms`, if it does not vote or is far behind. The others must have a quorum.
  Without a quorum, we cannot tell a failed member from an unreachable one.
- if its volume ties it to a drained node. If the volume can move, the member waits for a new node.
- while all are healthy, one at a time, if its volume has the wrong StorageClass or prevents a
  better spread over nodes and zones (placement.py).
- when the cluster scales down. Members that do not vote go first, then those on crowded nodes.

A failing member stays if its successor would fail too. That is likely during a rolling update,
with the wrong code of a state machine, behind a cut link, and for the causes in shared_causes.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from dwcp.wire.quorum import quorum
from dwcp_operator.plan.agreement import Agreement, agreement, verified_reports
from dwcp_operator.plan.observation import (
    CauseReason,
    Desired,
    MemberObserved,
    Node,
    NodeState,
    Observed,
    Volume,
)
from dwcp_operator.plan.placement import Crowding, crowded, crowding
from dwcp_operator.plan.shared_causes import has_shared_cause

LAG_MAX: Final = 100
"""A member has caught up if it is at most this many entries behind the agreed final index."""
STRANDED_MS: Final = 90_000
"""How long a member with a local volume waits for its drained node, which may only be rebooting."""


class DepartureReason(StrEnum):
    """Why a member leaves."""

    VOLUME_LOST = "its volume is lost"
    LOG_DAMAGED = "its log is damaged"
    LIES = "it is proven to lie"
    REQUESTED = "its removal was requested"
    FAILING = "it has not voted, or has lagged, for longer than spec.replaceAfter"
    STORAGE_CLASS = "its volume is of another StorageClass"
    MISPLACED = "it is not at the address in spec.site"
    OLD_KEY = "a new key was requested"
    STRANDED = "its node is drained, gone or no longer allowed, and no other can use its volume"
    CROWDED = "the members can be spread better"
    FEWER = "the cluster is scaling down"


def is_caught_up_voter(member: MemberObserved, agreed: Agreement) -> bool:
    """True for a member that votes in the agreed view and is not far behind."""
    report = member.report
    if report is None or member.name not in agreed.good:
        return False
    return agreed.final_index - report.applied_index <= LAG_MAX


def is_failing(member: MemberObserved, agreed: Agreement) -> bool:
    """True for a member that does not vote or is far behind, unless a cut link explains that."""
    return not is_caught_up_voter(member, agreed) and not is_behind_cut_link(member, agreed)


def is_behind_cut_link(member: MemberObserved, agreed: Agreement) -> bool:
    """True for a working member that reaches some members, but misses others or the operator."""
    report = member.report
    if report is None:
        return member.running and member.name in agreed.heard - agreed.suspected.keys()
    if report.mute or report.divergence:
        return False
    # Only the member's own report counts. A lying leader could ignore the member, and deny it.
    reports_a_cut = any(member.name in witnesses for witnesses in agreed.cuts.values())
    misses_leader = report.links.get(agreed.primary or "") == "down"
    return (reports_a_cut or misses_leader) and "up" in report.links.values()


def leaving(
    desired: Desired, observed: Observed, present: tuple[str, ...]
) -> Mapping[str, DepartureReason]:
    """The members that should leave, broken ones first."""
    agreed = agreement(verified_reports(observed), present, desired.trust)
    members = list(observed.own(present))
    # Do not abandon a running change because one observation found no quorum.
    may_time_out = len(agreed.good) >= quorum(len(present), desired.trust) or bool(observed.joining)
    reasons: dict[str, DepartureReason] = {}
    for member in members:
        if member.volume is Volume.ABSENT:
            reasons[member.name] = DepartureReason.VOLUME_LOST
        elif may_time_out and member.has_lost_its_log:  # if it lies, it harms only itself
            reasons[member.name] = DepartureReason.LOG_DAMAGED
        elif member.name in agreed.faulty:
            reasons[member.name] = DepartureReason.LIES
        elif member.name in desired.removals:
            reasons[member.name] = DepartureReason.REQUESTED
        elif may_time_out and _has_failed(desired, observed, member) and is_failing(member, agreed):
            reasons[member.name] = DepartureReason.FAILING
        elif may_time_out and desired.is_misplaced(member) and member.name not in agreed.good:
            reasons[member.name] = DepartureReason.MISPLACED  # its old address may be gone
        elif may_time_out and is_stranded(desired, member) and _may_have_successor(observed):
            reasons[member.name] = DepartureReason.STRANDED
    staying = [member for member in members if member.name not in reasons]
    reasons |= dict.fromkeys(_surplus(desired, staying, agreed.good), DepartureReason.FEWER)
    if not reasons and len(members) == desired.count:
        # As in a rolling update, give clients time to forget the old addresses.
        pause_ms = desired.rolling.steady_ms
        steady = all(is_caught_up_voter(m, agreed) and m.steady_for_ms >= pause_ms for m in members)
        if (steady and desired.rolling.settled) or observed.joining:
            reasons |= _outdated(desired, observed, members, agreed)
    return reasons


def _surplus(desired: Desired, members: list[MemberObserved], good: frozenset[str]) -> list[str]:
    """The members that leave when scaling down: non-voters, the most crowded, the newest."""
    staying = list(members)

    def rank_for_leaving(position: int) -> tuple[bool, Crowding, int]:
        nodes = [Node(member.node, member.zone) for member in staying]
        own_node = nodes.pop(position)
        is_non_voter = staying[position].name not in good
        return is_non_voter, crowding(desired, own_node, nodes), position

    while len(staying) > desired.count:
        staying.pop(max(range(len(staying)), key=rank_for_leaving))
    return [member.name for member in members if member not in staying]


def is_stranded(desired: Desired, member: MemberObserved) -> bool:
    """True if the member's node was taken away on purpose, and it has found no other in time."""
    is_tied = member.reach is not None and member.reach.is_local
    wait_ms = STRANDED_MS if is_tied else desired.replace_after_ms
    is_late = desired.replace_after_ms > 0 and member.failing_for_ms >= wait_ms
    is_drained = member.node_state in (NodeState.CORDONED, NodeState.GONE)
    is_unsuitable = member.node_state in (NodeState.EXCLUDED, NodeState.TAINTED)
    # Without a new template, the cause may be a taint that passes, as after a reboot.
    is_excluded = is_unsuitable and not desired.rolling.settled
    return member.is_unschedulable and is_late and (is_drained or is_excluded)


def _has_failed(desired: Desired, observed: Observed, member: MemberObserved) -> bool:
    """True for a member that has failed for long, if a successor might do better."""
    if has_shared_cause(desired, observed, member) or not _may_have_successor(observed):
        return False
    lacks_code = member.cause is not None and member.cause.reason is CauseReason.MACHINE
    if lacks_code or not is_overdue(desired, member):
        return False
    return desired.rolling.settled or not member.running


def _may_have_successor(observed: Observed) -> bool:
    """Without DNS, a new member cannot join. A change that has begun is not abandoned for that."""
    return observed.dns_problem is None or bool(observed.joining)


def is_overdue(desired: Desired, member: MemberObserved) -> bool:
    """True if the member has failed for spec.replaceAfter. A starting replica gets extra time."""
    has_no_node = member.cause is not None and member.cause.reason is CauseReason.UNSCHEDULABLE
    allowed_ms = desired.replace_after_ms
    if member.is_starting and not has_no_node and member.node_state is not NodeState.NOT_READY:
        allowed_ms += desired.rolling.deadline_ms
    return desired.replace_after_ms > 0 and member.failing_for_ms >= allowed_ms


def _outdated(
    desired: Desired, observed: Observed, members: list[MemberObserved], agreed: Agreement
) -> dict[str, DepartureReason]:
    """Choose one member that differs from the spec in a way that a restart cannot fix."""
    wanted = desired.storage_class
    known = observed.membership
    other = [
        member.name for member in members if wanted and member.storage_class not in (None, wanted)
    ]
    reasons = dict.fromkeys(other, DepartureReason.STORAGE_CLASS)
    reasons |= {
        member.name: DepartureReason.MISPLACED for member in members if desired.is_misplaced(member)
    }
    if desired.has_policy and known is not None:
        reasons |= {
            member.name: DepartureReason.OLD_KEY
            for member in members
            if member.name in known.old_keys
        }
    is_time = not desired.rolling.opens_in_ms or bool(observed.joining)
    # Sites may change their members only a limited number of times. Save those for repairs.
    if not reasons and is_time and not desired.has_policy:
        reasons = dict.fromkeys(crowded(desired, observed, members), DepartureReason.CROWDED)
    leader_last = sorted(reasons, key=lambda name: name == agreed.primary)
    return {name: reasons[name] for name in leader_last[:1]}
