"""Recognizes failures that a new member would have too, so that replacing a member cannot help.

departures.py keeps a failing member in these cases, where f is the number of members that may lie:

- DNS fails for the operator, or more than f members cannot resolve a member that answers us.
- The platform refuses to create the member's process, as with a quota or a broken webhook.
- The member gets no image, disk or address. Its node or its disk may be to blame, or the registry
  or a driver. No message tells those apart, so a successor is tried after spec.replaceAfter. If
  the successor is stuck on another node too, the cause is shared. The successor and its empty
  volume are removed, and the next try comes after another spec.replaceAfter.

A member with such a cause does not count as failing, so spec.replaceAfter starts again when the
cause ends. No rule relies on the member's own report, or on the reports of only f members.
"""

from __future__ import annotations

from typing import Final

from dwcp.wire.quorum import liars
from dwcp_operator.plan.agreement import verified_reports
from dwcp_operator.plan.observation import CauseReason, Desired, MemberObserved, NodeState, Observed

_OF_PLATFORM: Final = frozenset(
    {CauseReason.IMAGE, CauseReason.UNBOUND, CauseReason.MOUNT, CauseReason.CONTAINER}
)


def has_shared_cause(desired: Desired, observed: Observed, member: MemberObserved) -> bool:
    """True if a cause that would also stop a successor can explain why this member fails."""
    if member.cannot_be_created:
        return True
    if _is_stuck(member):
        return any(_is_stuck(new) and new.node != member.node for new in observed.joining)
    # DNS is no excuse for a broken member. Occasional DNS failures would keep it forever.
    if _is_broken(member):
        return False
    return observed.dns_problem is not None or _is_unresolved(desired, observed, member)


def _is_stuck(replica: MemberObserved) -> bool:
    return replica.fault is not None and replica.fault.reason in _OF_PLATFORM


def _is_broken(member: MemberObserved) -> bool:
    if member.report is not None:
        return bool(member.report.mute or member.report.divergence)
    return not member.running or member.node_state not in (None, NodeState.READY)


def _is_unresolved(desired: Desired, observed: Observed, member: MemberObserved) -> bool:
    if member.report is None:
        return False  # a Pod that does not run has no name, even if DNS works
    reports = verified_reports(observed)
    witnesses = {name for name, report in reports.items() if member.name in report.unresolved}
    return len(witnesses - {member.name}) > liars(len(desired.members), desired.trust)
