"""Recognizes failures that cannot be fixed by replacing the member.

A cause is *shared* if it would also stop the member's successor. departures.py keeps a failing
member in the following cases. Here f is the number of members that may lie.

- DNS is broken. Either the operator's own lookups fail, or the member answers the operator but more
  than f members cannot resolve its name.
- Kubernetes refuses to create the member's Pod, for example because of a quota or a broken webhook.
- Both the member and its successor cannot get an image, a disk or an address.

In the last case, the error message does not show whether the fault is local (one node or disk) or
general (the registry or a driver). So the operator tries a successor after the time in
`spec.replaceAfter`. If the successor gets stuck on a different node, the cause is shared. The
operator then removes the successor and its empty volume, and waits for the same time before it
tries again.

A member with a shared cause does not count as failing, so its `spec.replaceAfter` timer restarts
when the cause ends. Liars cannot fake a shared cause: neither the member's own report nor the
reports of f other members are enough.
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
    """True if this member's failure can be explained by a shared cause."""
    if member.cannot_be_created:
        return True
    if _is_stuck(member):
        return any(_is_stuck(new) and new.node != member.node for new in observed.joining)
    # Ignore DNS problems if the member is clearly broken. Otherwise occasional DNS failures would
    # keep restarting its timer, and it would never be replaced.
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
        return False  # a Pod that does not run has no DNS name, even if DNS works
    reports = verified_reports(observed)
    witnesses = {name for name, report in reports.items() if member.name in report.unresolved}
    return len(witnesses - {member.name}) > liars(len(desired.members), desired.trust)
