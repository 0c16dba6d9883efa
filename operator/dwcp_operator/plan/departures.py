"""Decides which members must leave, and why.

A member leaves at once if its volume or log is lost, if it is proven to lie, or if the user asks.
It leaves after `replace_after_ms` without a vote, or far behind. This needs a
quorum of the others: without one, a failed member cannot be distinguished from one that is only
unreachable. If all are healthy, members that have the wrong StorageClass are replaced
one by one. If there are to be fewer members, those that do not vote leave first, then crowded ones.

A member also leaves if its volume ties it to a drained node, or keeps it from a better spread
(placement.py). If the volume can follow it to another node, the member waits for one.

A member stays if it fails while a new revision is rolled out, or has the wrong code of a state
machine: its successor would fail too. The same holds for a member behind a cut link, and for
the causes in shared_causes.py.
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
from dwcp_operator.plan.placement import crowded, crowding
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
    """True for a sound member that reaches some members, but not all of them, or not us."""
    report = member.report
    if report is None:
        return member.running and member.name in agreed.heard - agreed.suspected.keys()
    if report.mute or report.divergence:
        return False
    # Only its own word counts. A lying leader could ignore it, and deny that.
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
        elif may_time_out and member.has_lost_its_log:  # its own word harms only itself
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
    while len(staying) > desired.count:
        nodes = [Node(m.node, m.zone) for m in staying]
        ranks = [
            (m.name not in good, crowding(desired, nodes[i], nodes[:i] + nodes[i + 1 :]), i)
            for i, m in enumerate(staying)
        ]
        del staying[max(ranks)[-1]]
    return [member.name for member in members if member not in staying]


def is_stranded(desired: Desired, member: MemberObserved) -> bool:
    """True if the member's node was taken away on purpose, and no other is to be expected."""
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
    """True after spec.replaceAfter. A replica that has a node may first finish starting there."""
    has_no_node = member.cause is not None and member.cause.reason is CauseReason.UNSCHEDULABLE
    allowed_ms = desired.replace_after_ms
    if member.is_starting and not has_no_node and member.node_state is not NodeState.NOT_READY:
        allowed_ms += desired.rolling.deadline_ms
    return desired.replace_after_ms > 0 and member.failing_for_ms >= allowed_ms


def _outdated(
    desired: Desired, observed: Observed, members: list[MemberObserved], agreed: Agreement
) -> dict[str, DepartureReason]:
    """One member that differs from the spec in a way that no restart changes; the primary last."""
    wanted = desired.storage_class
    known = observed.membership
    other = [m.name for m in members if wanted and m.storage_class not in (None, wanted)]
    reasons = dict.fromkeys(other, DepartureReason.STORAGE_CLASS)
    reasons |= {m.name: DepartureReason.MISPLACED for m in members if desired.is_misplaced(m)}
    if desired.has_policy and known is not None:
        reasons |= {m.name: DepartureReason.OLD_KEY for m in members if m.name in known.old_keys}
    is_time = not desired.rolling.opens_in_ms or bool(observed.joining)
    # A site may change its members only so often, and needs that for repairs.
    if not reasons and is_time and not desired.has_policy:
        reasons = dict.fromkeys(crowded(desired, observed, members), DepartureReason.CROWDED)
    return dict(sorted(reasons.items(), key=lambda one: one[0] == agreed.primary)[:1])
