"""The facts from which the status is computed: the spec, the members' reports and the next steps.

Members may lie. So a fact is *agreed* only if at least f+1 members report it.

Missing members are not always a fault: during a start or a rolling update, their absence is
*planned*. One observation cannot show that, so `with_history` also reads the previous status.
"""

from dataclasses import dataclass, replace

from dwcp_operator.plan import steps
from dwcp_operator.plan.agreement import (
    Agreement,
    agreement,
    verified_reports,
)
from dwcp_operator.plan.departures import is_behind_cut_link
from dwcp_operator.plan.inconsistency import Inconsistency, find_inconsistency
from dwcp_operator.plan.observation import (
    Desired,
    MemberObserved,
    Observed,
)
from dwcp_operator.plan.steps import PlanStep
from dwcp_operator.resource.cluster import StatusCondition
from dwcp_operator.status.impairments import Impairment, find_impairments
from dwcp_operator.status.limits import LimitReason
from dwcp_operator.status.verdict import WHILE_STARTING, Reason
from dwcp_protocol.messages.quorum import agreed_values, down_max, faulty_max, liars, quorum


@dataclass(frozen=True, slots=True)
class Situation:
    """The inputs from which the conditions are computed."""

    desired: Desired
    observed: Observed
    steps: tuple[PlanStep, ...]
    agreed: Agreement
    good: tuple[str, ...]
    """Members that vote in the agreed view and are not known to be faulty.

    Unlike `agreed.good`, this includes members that reach the leader but are cut off from the
    operator.
    """
    planned: Reason | None = None
    """Why members are missing on purpose: all are starting, or one is being restarted."""
    refusing: tuple[str, ...] = ()
    """The limits that requests keep exceeding. Each text also names the affected client or site."""
    inconsistency: Inconsistency | None = None
    impairments: tuple[Impairment, ...] = ()

    @property
    def n(self) -> int:
        """The number of members."""
        return len(self.desired.members)

    @property
    def quorum(self) -> int:
        """How many members must vote."""
        return quorum(self.n, self.desired.trust)

    @property
    def has_quorum(self) -> bool:
        """True if the reports show a voting quorum, or the operator's test request succeeded."""
        request = self.observed.request
        return len(self.good) >= self.quorum or (request is not None and request.proves_quorum)

    @property
    def may_have_quorum(self) -> bool:
        """True if the operator should try a test request.

        It is enough that one member claims to be connected to a quorum.
        """
        if not self.begun or self.inconsistency is not None:
            return False
        for report in verified_reports(self.observed).values():
            heard = list(report.links.values()).count("up")
            if report.ready and heard + 1 >= self.quorum:
                return True
        return self.has_quorum

    @property
    def missing(self) -> list[str]:
        """The members that are not known to be ready."""
        others = (name for name in self.desired.members if name not in self.good)
        return [name for name in others if not self.observed.member(name).ready]

    @property
    def stopping(self) -> list[str]:
        """The members that are still shutting down. A Pod on a dead node would never finish."""
        members = self.observed.members
        return [m.name for m in members if m.is_stopping and not m.is_on_dead_node]

    @property
    def down_max(self) -> int:
        """How many members may be down."""
        return down_max(self.n, self.desired.trust)

    @property
    def liars(self) -> int:
        """How many members may lie."""
        return liars(self.n, self.desired.trust)

    @property
    def begun(self) -> bool:
        """True once the genesis is published: from then on a missing member is a fault."""
        return self.observed.begun

    @property
    def hibernates(self) -> bool:
        """True when the members are stopped on purpose, or are being stopped."""
        return self.desired.hibernate and self.begun and not self.desired.paused


def situation(desired: Desired, observed: Observed, steps: tuple[PlanStep, ...]) -> Situation:
    """Build the `Situation` from which all conditions are computed."""
    reports = verified_reports(observed)
    agreed = agreement(reports, desired.members, desired.trust)
    hidden = (member.name for member in observed.members if _is_hidden_voter(member, agreed))
    good = tuple(sorted(agreed.good.union(hidden)))
    impairments = tuple(find_impairments(desired, observed, agreed))
    inconsistency = find_inconsistency(desired, observed)
    return Situation(
        desired, observed, steps, agreed, good, inconsistency=inconsistency, impairments=impairments
    )


def _is_hidden_voter(member: MemberObserved, agreed: Agreement) -> bool:
    """True if a broken link hides the member from us, but the member still reaches the leader."""
    if member.report is not None or member.name in agreed.faulty or agreed.primary is None:
        return False
    unreached = agreed.cut_from(member.name)
    if not unreached or agreed.primary in unreached:
        return False
    return is_behind_cut_link(member, agreed)


def with_history(seen: Situation, previous: tuple[StatusCondition, ...]) -> Situation:
    """Fill in `planned` and `refusing`, which depend on the previous status."""
    return replace(_with_planned(seen, previous), refusing=_refusing(seen, previous))


def _refusing(seen: Situation, previous: tuple[StatusCondition, ...]) -> tuple[str, ...]:
    """The limits that requests keep exceeding, according to enough members.

    LimitReached becomes True when a quorum reports a limit. It stays True while at least f+1
    members report the limit. The thresholds differ on purpose. Suppose that both were 3, and that 2
    honest members reported the limit. A liar could then turn the condition on and off at will.
    """
    claims = [*report.refusing for report in verified_reports(seen.observed).values()]
    was_reached = any(c.reason == LimitReason.LASTING_REFUSALS for c in previous)
    faulty = faulty_max(seen.n, seen.desired.trust)
    names = agreed_values(claims, faulty if was_reached else seen.quorum - 1)
    # Show only the limits that our own site exceeds. Otherwise another site could set LimitReached
    # in our status, just by exceeding a limit on purpose.
    site = seen.desired.site if seen.desired.has_policy else None
    return tuple(sorted(limit for limit in names if not site or limit.endswith(f"/{site.name})")))


def _with_planned(seen: Situation, previous: tuple[StatusCondition, ...]) -> Situation:
    """Decide whether members are missing on purpose.

    The previous round's decision is stored in the `reason` field of the Degraded condition. An
    absence remains planned until all members vote. It stops being planned if a member does not
    come back within spec.upgrade.stepDeadline.
    """
    last_reason = next(
        (c.reason for c in previous if (c.type, c.status) == ("Degraded", "False")), None
    )
    members = [seen.observed.member(name) for name in seen.desired.members]
    missing = [member for member in members if not member.ready]
    rolling = seen.desired.rolling
    is_late = any(
        max(member.unready_for_ms, member.steady_for_ms) >= rolling.deadline_ms
        for member in missing
    )
    if missing and all(member.is_remote for member in missing):
        return seen  # nothing is known about the plans of other sites
    restarts = any(isinstance(step, steps.RollMember) for step in seen.steps)
    if not seen.begun or seen.desired.paused or is_late:
        return seen
    was_available = any((c.type, c.status) == ("Available", "True") for c in previous)
    has_lost_quorum = was_available and not seen.has_quorum
    if last_reason in WHILE_STARTING and (missing or not seen.good) and not has_lost_quorum:
        return replace(seen, planned=Reason.STARTING_MEMBERS)
    if len(missing) == 1:
        is_rolling = last_reason == Reason.ROLLING or not rolling.settled or missing[0].evicted
    else:
        is_rolling = restarts and not missing
    return replace(seen, planned=Reason.ROLLING) if is_rolling else seen
