"""Plans rolling restarts, which give the members a new *revision* of their Pod template.

No member is stopped unless signed reports show that the others have a quorum without it. Members
that do not vote come first: they have no vote to lose, and the new revision may repair them. The
leader (or *primary*) comes last, so that the lead moves only once.

Only one member restarts at a time. It must vote again and catch up before the next one stops. It
must also have been ready for a while, because clients may still remember its old address. If it
does not come back in time, the restarts stop there.

The same rules apply to two other restarts:

- A leader is asked to hand over. The request names the leader's term (its *view*), so it is never
  carried out twice.
- A member moves to a better node (placement.py). This waits until the cluster is healthy and calm.

If several operators (*sites*) share the cluster, they take turns.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dwcp.wire.quorum import quorum
from dwcp_operator.plan.agreement import (
    Agreement,
    agreement,
    cluster_clock_ms,
    verified_reports,
)
from dwcp_operator.plan.backoff import restart_delay_ms
from dwcp_operator.plan.departures import LAG_MAX, is_caught_up_voter
from dwcp_operator.plan.inconsistency import find_inconsistency
from dwcp_operator.plan.observation import Desired, MemberObserved, Observed, Volume
from dwcp_operator.plan.placement import moves
from dwcp_operator.plan.steps import (
    MoveMember,
    PlanStep,
    ReportRollFailed,
    RollMember,
    WaitFor,
    WaitReason,
)

CALM_MS: Final = 30_000
"""How long all members must be ready before one moves. One drain often follows another."""
TURN_MS: Final = 6000
OPEN_MS: Final = 2000
"""A site stops a member only this early in its turn, so that the next site sees the effect."""
REPORT_AGE_MS_MAX: Final = 2500
DRAIN_RETRY_MS: Final = 5000
"""How often `kubectl drain` tries to evict a Pod."""


def roll(desired: Desired, observed: Observed) -> Iterator[PlanStep]:
    """The next step of a rolling restart, if there is one."""
    if not desired.revision:
        return
    members = observed.own(desired.members)
    outdated = tuple(member for member in members if is_outdated(desired, member))
    if not observed.begun:
        # No member votes yet, so restart all outdated ones at once.
        yield from (RollMember(member.name) for member in outdated)
        return
    agreed = agreement(verified_reports(observed), desired.members, desired.trust)
    has_quorum = len(agreed.good) >= quorum(len(desired.members), desired.trust)
    if (observed.protected or not has_quorum) and find_inconsistency(desired, observed):
        # There is no healthy quorum to protect, and the missing members may never come back.
        yield from (RollMember(member.name) for member in outdated)
        return
    others = tuple(member for member in members if member not in outdated)
    busy = tuple(member for member in others if _is_returning(member, agreed))
    # Even a voting member can be late, as when a failing sidecar keeps its Pod unready.
    expected = (
        member
        for member in others
        if member in busy or not (member.report and member.report.mute is not None)
    )
    late = [
        member
        for member in expected
        if member.running and member.unready_for_ms >= desired.rolling.deadline_ms
    ]
    if late and (outdated or not desired.rolling.settled):
        yield ReportRollFailed(late[0].name, desired.revision)
    elif outdated and busy:
        yield WaitFor(WaitReason.ROLLED, tuple(member.name for member in busy))
    elif outdated:
        yield _next(desired, observed, outdated, agreed, _recently_ready(desired, others))
    elif desired.hand_over == f"{agreed.epoch}/{agreed.view}" and len(desired.members) > 1:
        voters = [member for member in members if member.name in agreed.good]
        if leader := tuple(member for member in voters if member.name == agreed.primary):
            rest = tuple(member for member in voters if member not in leader)
            yield _next(desired, observed, leader, agreed, _recently_ready(desired, rest))
    else:
        yield from _move(desired, observed, agreed)


def _move(desired: Desired, observed: Observed, agreed: Agreement) -> Iterator[PlanStep]:
    """Move one member for a better spread. Nobody has asked for it, so long waits stay silent."""
    members = observed.own(desired.members)
    calm_ms = max(CALM_MS, desired.rolling.steady_ms)
    is_calm = all(member.steady_for_ms >= calm_ms for member in members)
    is_healthy = all(is_caught_up_voter(observed.member(name), agreed) for name in desired.members)
    if not (is_calm and is_healthy and desired.rolling.settled):
        return
    places = moves(desired, observed, members)
    if not places or find_inconsistency(desired, observed):
        return
    match _next(desired, observed, observed.own(tuple(places)), agreed, ()):
        case RollMember(name):
            yield MoveMember(name, places[name])
        case WaitFor(WaitReason.TURN) as wait:
            yield wait


def _next(
    desired: Desired,
    observed: Observed,
    outdated: tuple[MemberObserved, ...],
    agreed: Agreement,
    recently_ready: tuple[str, ...],
) -> PlanStep:
    """Restart one member, or say why none can be restarted now."""
    names = tuple(member.name for member in outdated)
    good = agreed.good
    # Both signals must agree: a member that we cannot reach may still be voting.
    idle = [member.name for member in outdated if not member.serving and member.name not in good]
    if desired.has_policy:  # another site's restart can make ours look idle for a moment
        idle = [name for name in idle if _is_stuck(observed.member(name))]
    if idle:
        return RollMember(idle[0])
    if recently_ready:
        return WaitFor(WaitReason.ROLLED, recently_ready)
    if desired.rolling.opens_in_ms > 0:
        return WaitFor(WaitReason.WINDOW, names)
    # Non-voters come first and the primary last. If the first may not stop, none may.
    first = min(
        outdated,
        key=lambda member: (member.name in good, member.serving, member.name == agreed.primary),
    ).name
    if agreed.connected_votes(good - {first}) >= quorum(len(desired.members), desired.trust):
        has_turn = _has_turn(desired, observed, good - {first})
        return RollMember(first) if has_turn else WaitFor(WaitReason.TURN, names)
    return WaitFor(WaitReason.QUORUM, names)


def _has_turn(desired: Desired, observed: Observed, staying: frozenset[str]) -> bool:
    """True during this site's turn. Turns follow the clock, as a hostile site could keep a lock."""
    if desired.site is None or desired.site.turn is None:
        return True
    reports = verified_reports(observed)
    n = len(desired.members)
    clock_ms = cluster_clock_ms(reports, n)
    position, sites = desired.site.turn
    # An older report may come from a member that another site has stopped since.
    fresh = [name for name in staying if reports[name].age_ms <= REPORT_AGE_MS_MAX]
    if clock_ms is None or len(fresh) < quorum(n):
        return False
    cycle_ms = sites * TURN_MS
    if cycle_ms % DRAIN_RETRY_MS == 0:  # a drain that misses one turn would miss them all
        cycle_ms += OPEN_MS
    return (clock_ms - position * TURN_MS) % cycle_ms < OPEN_MS


def may_drain(desired: Desired, observed: Observed) -> bool:
    """True while a drain may stop any one member of a site, by the rules for a restart."""
    if desired.site is None or desired.site.turn is None or observed.joining or observed.former:
        return False
    agreed = agreement(verified_reports(observed), desired.members, desired.trust)
    needed = quorum(len(desired.members), desired.trust)
    for member in observed.own(desired.members):
        staying = agreed.good - {member.name}
        if agreed.connected_votes(staying) < needed or not _has_turn(desired, observed, staying):
            return False
    return True


def _is_stuck(member: MemberObserved) -> bool:
    return member.report is None or member.report.mute is not None


def _recently_ready(desired: Desired, members: tuple[MemberObserved, ...]) -> tuple[str, ...]:
    """The members that have not been ready for long enough. Mute members never vote: skip them."""
    mute = {
        member.name
        for member in members
        if member.report is not None and member.report.mute is not None
    }
    steady_ms = desired.rolling.steady_ms
    fresh = (
        member.name for member in members if member.running and member.steady_for_ms < steady_ms
    )
    return tuple(name for name in fresh if name not in mute)


def is_outdated(desired: Desired, member: MemberObserved) -> bool:
    """True for a running member that needs a restart."""
    known = member.running and member.revision != ""
    return known and (member.revision != desired.revision or member.needs_restart)


def _is_returning(member: MemberObserved, agreed: Agreement) -> bool:
    """True for a member that is expected back and is not back yet."""
    if not member.running:
        will_start = restart_delay_ms(member.attempts, member.last_exit) is not None
        return member.volume is Volume.PRESENT and will_start
    report = member.report
    if report is None:
        return True
    if report.mute is not None:
        return False  # a mute member has given up voting, so waiting would not help
    if agreed.view is None:
        return not report.ready
    behind = agreed.final_index - report.applied_index > LAG_MAX
    votes = report.ready and report.active and report.view == agreed.view
    return not votes or behind
