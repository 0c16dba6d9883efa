"""Plans a change of members: the new ones copy the data, and then all change in one step.

The newest *epoch record* names the current members (docs/how-to/members.md). This module decides
who the next members are, and departures.py tells it who must leave. New members get names that were
never used. The names are saved in the status before anything is created for them, so that an
interrupted change continues with the same names.

A new replica is a *learner* until a record names it. The operator *invites* it, and *announces* it
to the members so that they let it copy the data. Then it *orders* the next epoch:

    volumes and processes --> invited --> announced --> caught up --> ordered
      --> a record names them --> former members are stopped

A replacement adds and removes a member at once, so that nobody waits for the member that is gone.
Nothing is ordered unless a quorum of the present members votes, and a quorum of the next members
works.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from itertools import count, islice

from dwcp.wire.quorum import quorum
from dwcp_operator.plan import steps
from dwcp_operator.plan.agreement import (
    Agreement,
    agreement,
    has_settled,
    verified_reports,
)
from dwcp_operator.plan.departures import LAG_MAX, DepartureReason, is_overdue, is_stranded, leaving
from dwcp_operator.plan.inconsistency import find_inconsistency
from dwcp_operator.plan.observation import Desired, MemberObserved, Observed, Volume
from dwcp_operator.plan.steps import PlanStep, WaitFor, WaitReason


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """The members that leave, with reasons; those that join; and all next members in order."""

    leaving: Mapping[str, DepartureReason]
    joining: tuple[str, ...]
    members: tuple[str, ...]


def wanted_change(desired: Desired, observed: Observed) -> MembershipChange | None:
    """The next change of members; None if they are as they should be."""
    known = observed.membership
    if not observed.begun or known is None or not known.is_current:
        return None
    if desired.hibernate or not desired.count:
        return None
    if find_inconsistency(desired, observed) is not None:
        return None
    present = known.members
    going = leaving(desired, observed, present)
    need = desired.count - (len(observed.own(present)) - len(going))
    if not going and not need:
        return None
    joining = _joining(desired, observed, need)
    # A new member takes the position of a leaving one. Any others go to the end.
    places = iter(joining)
    kept = [name if name not in going else next(places, None) for name in present]
    members = (*(name for name in kept if name is not None), *places)
    return MembershipChange(going, joining, members)


def _joining(desired: Desired, observed: Observed, need: int) -> tuple[str, ...]:
    """The replicas that are already joining, followed by new names."""
    known = observed.membership
    assert known is not None, "a change is wanted"
    waiting = [
        member.name
        for member in observed.joining
        if member.name not in known.used
        and not _is_given_up(desired, member)
        and not desired.is_misplaced(member)
    ][:need]
    prefix = desired.prefix
    taken = {*known.used, *observed.retained, *(member.name for member in observed.joining)}
    # A site counts on from its present members, and not from all names ever used. Somebody who
    # stole its former key may have used the highest possible number.
    ours = {member.name for member in (*observed.own(known.members), *observed.joining)}
    predecessors = ours if desired.has_policy else taken
    suffixes = (name.removeprefix(prefix) for name in predecessors)
    numbers = [int(suffix) for suffix in suffixes if suffix.isdecimal()]
    # A name is never reused: the former member's volume is kept under that name, and the new
    # replica would start on it.
    names = (f"{prefix}{number}" for number in count(max(numbers, default=-1) + 1))
    unused = (name for name in names if name not in taken)
    return (*waiting, *islice(unused, need - len(waiting)))


def never_joined(observed: Observed) -> list[str]:
    """The abandoned learners whose volumes can be deleted, although they have copied data.

    An old order could still make such a learner a member, until the order's epoch ends. Numbers
    only rise, so that epoch has ended once a member with a higher number exists.
    """
    known = observed.membership
    if known is None or not known.is_current:
        return []
    newest = max(
        ((len(member.name), member.name) for member in observed.own(known.members)), default=(0, "")
    )
    return [n for n in observed.retained if n not in known.used and (len(n), n) < newest]


def _is_given_up(desired: Desired, member: MemberObserved) -> bool:
    """Whether a learner has not answered for too long. Its node may be gone too."""
    is_waiting = member.cause is not None and member.cause.may_pass
    is_late = is_overdue(desired, member) and not is_waiting
    return member.report is None and (is_late or is_stranded(desired, member))


def change(desired: Desired, observed: Observed) -> Iterator[PlanStep]:
    """The steps that lead to the desired members, and that stop former ones."""
    wanted = wanted_change(desired, observed)
    yield from _clean_up(desired, observed, wanted.joining if wanted else ())
    if wanted is None:
        return
    seen = {member.name: member for member in observed.joining}
    if all(name in seen for name in wanted.joining):
        joining = [seen[name] for name in wanted.joining]
        yield from _advance(desired, wanted, observed, joining)
    else:
        yield WaitFor(WaitReason.LEARNERS, wanted.joining)  # their names are being saved


def next_own_members(desired: Desired, observed: Observed) -> tuple[tuple[str, ...], bool]:
    """A site's next members (empty if unknown), and whether some still copy the data."""
    names = desired.members
    is_learning = False
    if wanted_change(desired, observed) is not None:
        orders = [step for step in change(desired, observed) if isinstance(step, steps.ORDERS)]
        names = orders[0].members if orders else ()
        is_learning = not any(isinstance(step, steps.OrderMembers) for step in orders)
    own = tuple(member.name for member in observed.own(names))
    if len(own) != desired.count:
        return (), is_learning
    return own, is_learning


def _advance(
    desired: Desired, wanted: MembershipChange, observed: Observed, joining: list[MemberObserved]
) -> Iterator[PlanStep]:
    known = observed.membership
    assert known is not None, "a change is wanted"
    agreed = agreement(verified_reports(observed), known.members, desired.trust)
    waits = []
    for member in joining:
        if member.volume is Volume.ABSENT:
            yield steps.CreateVolume(member.name)
        if not member.running:
            yield steps.StartMember(member.name)
        elif _is_outdated(desired, member):
            # Its old revision may be the reason why it does not catch up.
            yield steps.RemoveMember(member.name)
        elif member.identity is not None and member.report is None:
            yield steps.InviteMember(member.name)
        if not _has_caught_up(member, agreed):
            waits.append(member.name)
    learners = tuple(m.name for m in joining if m.report is not None)
    behind = waits or _without_documents(desired, wanted, observed)
    # Announce in every round: members forget their learners with each epoch, and after ten minutes.
    if behind and len(learners) == len(joining):
        yield steps.AnnounceMembers(wanted.members)
    if behind:
        yield WaitFor(WaitReason.LEARNERS, tuple(behind))
    elif _is_safe(desired, wanted, known.members, agreed.good):
        yield steps.OrderMembers(wanted.members)
    else:
        yield WaitFor(WaitReason.QUORUM, wanted.members)


def _is_outdated(desired: Desired, member: MemberObserved) -> bool:
    """True for a learner that sends no report and runs an old revision of the Pod template."""
    return member.report is None and member.revision not in ("", desired.revision)


def _has_caught_up(member: MemberObserved, agreed: Agreement) -> bool:
    report = member.report
    # In a young restored cluster, a learner without any state would seem to lag only a little.
    if report is None or (report.applied_index == 0 and agreed.final_index > 0):
        return False
    return agreed.final_index - report.applied_index <= LAG_MAX


def _without_documents(desired: Desired, wanted: MembershipChange, observed: Observed) -> list[str]:
    """The next members that lack documents, unless enough others have them.

    Documents are not in the log, and former members are not asked for them.
    """
    assert observed.membership is not None, "a change is wanted"
    reports = {
        member.name: member.report
        for member in (*observed.members, *observed.joining)
        if member.report
    }
    staying = [name for name in wanted.members if name in reports]
    behind = [name for name in staying if reports[name].documents_behind]
    needed = quorum(min(len(observed.membership.members), len(wanted.members)), desired.trust)
    return behind if len(staying) - len(behind) < needed else []


def _is_safe(
    desired: Desired, wanted: MembershipChange, present: tuple[str, ...], good: Collection[str]
) -> bool:
    """True if a quorum can vote for the change, and a quorum of the next members works."""
    if len(good) < quorum(len(present), desired.trust):
        return False
    # Only a quorum of the next members can change the members again. Ordering an epoch without one
    # would stop the cluster for good.
    sound = [name for name in wanted.members if name in good or name in wanted.joining]
    return len(sound) >= quorum(len(wanted.members), desired.trust)


def is_under_way(step: PlanStep) -> bool:
    """True for a step of a change. Stopping a former member does not count."""
    return not isinstance(step, steps.RemoveMember)


def _clean_up(desired: Desired, observed: Observed, joining: tuple[str, ...]) -> Iterator[PlanStep]:
    """Stop former members, once a quorum of the members has settled in the new epoch."""
    known = observed.membership
    if known is None or not known.is_current:
        return
    reports = verified_reports(observed)
    settled = has_settled(known, reports, desired.trust)
    abandoned = [
        member.name for member in observed.joining if member.running and member.name not in joining
    ]
    for name in (*observed.former, *abandoned):
        if desired.site is not None and name in known.members:
            continue  # it still votes, even if this directory has the wrong site key
        # Until a quorum has the start of the epoch, a former member may have entries that the new
        # members still need.
        if settled or name not in known.used:
            yield steps.RemoveMember(name)
        else:
            yield WaitFor(WaitReason.SETTLED, (name,))
