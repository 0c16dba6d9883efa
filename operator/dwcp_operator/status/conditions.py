"""Computes the status conditions of a cluster, such as Available and Degraded, and its summary.

In each round, the reconcile loop builds a `Situation`: what the spec asks for, what the members
report, and the steps that the planner has chosen. Each condition has a function that turns the
situation into a `Verdict`. Such a function tests its cases in order, and the first match wins.

Members may lie. So a fact is "agreed" only if at least f+1 members report it, where f is the number
of members that may lie or be down.

Missing members are not always a fault: during a start or a rolling update, their absence is
"planned".

The "genesis" is the first signed list of members. A cluster has "begun" when its genesis is
published. Each change of the configuration then starts a new "epoch".

A cluster can span several sites. Each site has its own operator, which runs some of the members.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final, Literal, NamedTuple

from dwcp.wire.quorum import agreed_values, down_max, faulty_max, liars, quorum
from dwcp_operator.plan import steps
from dwcp_operator.plan.agreement import (
    Agreement,
    agreement,
    verified_reports,
)
from dwcp_operator.plan.departures import is_behind_cut_link
from dwcp_operator.plan.inconsistency import Inconsistency, find_inconsistency
from dwcp_operator.plan.observation import (
    CauseReason,
    Desired,
    MemberObserved,
    NodeState,
    Observed,
    Volume,
)
from dwcp_operator.plan.shared_causes import has_shared_cause
from dwcp_operator.plan.steps import PlanStep, WaitFor, WaitReason
from dwcp_operator.resource.cluster import ConditionType, StatusCondition
from dwcp_operator.resource.sites import HOW_TO
from dwcp_operator.resource.store import NEARLY_FULL_PERCENT
from dwcp_operator.status.impairments import SUMMARIES, Impairment, describe, find_impairments
from dwcp_operator.status.limits import LimitReason, agreed_uses, judge_limits
from dwcp_operator.status.phrases import (
    describe_disputes,
    doing,
    grouped,
    member_count,
    mode_reason,
    waiting,
    with_node,
)
from dwcp_operator.status.volumes import disk_advice, volume_advice

Status = Literal["True", "False", "Unknown"]


class Verdict(NamedTuple):
    """The content of a condition."""

    status: Status
    reason: str
    message: str


class _Problem(NamedTuple):
    """Something that is wrong, as the reason and message for a condition."""

    reason: StrEnum
    message: str


class Reason(StrEnum):
    """Every reason a condition may have, besides WaitReason and CauseReason."""

    READY = "ClusterReady"
    RETRYING = "Retrying"
    NOT_STALLED = "NotStalled"
    NOT_CHECKED = "NotChecked"
    REQUESTS_SUCCEED = "RequestsSucceed"
    REQUESTS_FAIL = "RequestsFail"
    CHECKING = "Checking"
    STORE_FULL = "StoreFull"
    QUORUM_LOST = "QuorumLost"
    NO_SPARE = "NoSpareMember"
    SPARE = "SpareMembers"
    BOOTSTRAPPING = "Bootstrapping"
    SETTLED = "Settled"
    NEEDS_ATTENTION = "NeedsAttention"
    CREATING_KEYS = "CreatingKeys"
    STARTING_MEMBERS = "StartingMembers"
    AGREEING_ON_GENESIS = "AgreeingOnGenesis"
    ALL_READY = "AllMembersReady"
    VOLUME_LOST = "VolumeLost"
    VOLUME_FOREIGN = "VolumeForeign"
    GENESIS_CONFLICT = "GenesisConflict"
    MEMBER_STOPPED = "MemberStopped"
    MEMBER_MUTE = "MemberMute"
    MEMBER_DIVERGED = "MemberDiverged"
    MEMBERS_NOT_READY = "MembersNotReady"
    MEMBERS_REJOINING = "MembersRejoining"
    NO_EVIDENCE = "NoEvidence"
    NO_LIES_TOLERATED = "NoLiesTolerated"
    EVIDENCE = "EvidenceAgreed"
    CLAIM = "EvidenceClaimed"
    DISPUTE = "AnswersDisputed"
    ROLLING = "Rolling"
    RESTORING = "Restoring"
    CHANGING_MEMBERS = "ChangingMembers"
    CHANGING_KEYS = "ChangingKeys"
    GROWING_VOLUMES = "GrowingVolumes"
    ROLL_FAILED = "RollFailed"
    ROLLED_BACK = "RolledBack"
    HIBERNATING = "Hibernating"
    HIBERNATED = "Hibernated"
    PAUSED = "Paused"
    ZONES_SPREAD = "NoZoneHoldsTooMany"
    ZONE_TOO_FULL = "ZoneHoldsTooMany"
    ZONES_UNKNOWN = "ZonesUnknown"
    NODES_SPREAD = "NoNodeHoldsTooMany"
    NODE_TOO_FULL = "NodeHoldsTooMany"
    NODES_UNKNOWN = "NodesUnknown"
    SWITCHING_MODE = "SwitchingMode"
    NO_AGREEMENT = "NoAgreement"
    HAS_SPACE = "HasSpace"
    NEARLY_FULL = "NearlyFull"
    NO_SPACE = "NoSpace"
    DISK_LOW = "DiskLow"
    NO_CONTRADICTION = "NoContradiction"
    NOT_IMPAIRED = "NotImpaired"
    INDEPENDENT = "NoSiteHoldsTooMany"
    DOMINANT_SITE = "SiteHoldsTooMany"
    VETO = "SiteHasVeto"
    NO_LOAD_BALANCER = "NoLoadBalancer"
    SITE_UNREACHABLE = "SiteUnreachable"
    NO_POLICY = "NoPolicy"
    SITE_EVICTED = "SiteEvicted"
    POLICY_DIFFERS = "PolicyDiffers"


_STARTING: Final = (Reason.BOOTSTRAPPING, Reason.HIBERNATED, Reason.STARTING_MEMBERS)
PLANNED: Final = (*_STARTING, Reason.ROLLING)
"""The reasons for which members are missing on purpose. With these reasons, Degraded is False."""
_DOWN: Final = "down"
_NOT_VOTING: Final = "not seen to vote"
ABOUT_MISSING_MEMBERS: Final = (f"member {_DOWN}", f"members {_DOWN}", _NOT_VOTING)
"""A summary ends with one of these phrases if members are missing and the cause is unknown."""
STARTING: Final = "Starting"
WORKING: Final = ("Healthy", "At a limit", *SUMMARIES.values())
"""The summaries of a working cluster. reconciler.py may replace them to show another problem."""
REJOIN_MS_MAX: Final = 10_000
"""The time that a running member is given to catch up with a new term or epoch."""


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
    claims = [
        limit for report in verified_reports(seen.observed).values() for limit in report.refusing
    ]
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
    if last_reason in _STARTING and (missing or not seen.good) and not has_lost_quorum:
        return replace(seen, planned=Reason.STARTING_MEMBERS)
    if len(missing) == 1:
        is_rolling = last_reason == Reason.ROLLING or not rolling.settled or missing[0].evicted
    else:
        is_rolling = restarts and not missing
    return replace(seen, planned=Reason.ROLLING) if is_rolling else seen


def conditions(
    seen: Situation, generation: int, previous: tuple[StatusCondition, ...], now: str
) -> tuple[StatusCondition, ...]:
    """All conditions except Ready and Stalled, which readiness.py derives from these.

    `now` (RFC 3339) becomes the transition time of each condition whose status has changed.
    """
    before = {c.type: c for c in previous}
    verdicts = _all(with_history(seen, previous))
    return tuple(
        condition(kind, verdict, generation, before.get(kind), now) for kind, verdict in verdicts
    )


def condition(
    kind: ConditionType,
    verdict: tuple[Status, str, str],
    generation: int,
    old: StatusCondition | None,
    now: str,
) -> StatusCondition:
    """Build a condition from a verdict. `old` is the previous condition of the same type."""
    status, reason, message = verdict
    return StatusCondition(
        type=kind,
        status=status,
        reason=str(reason),
        message=message[:4096],
        observed_generation=generation,
        last_transition_time=old.last_transition_time if old and old.status == status else now,
    )


def summary(seen: Situation) -> str:
    """The cluster's health in a few words. If there are several problems, name the worst."""
    down = len(seen.missing)
    if seen.inconsistency is not None:
        return seen.inconsistency.summary
    if seen.desired.paused:
        return "Paused"
    if not seen.begun:
        if cause := _causes(seen):
            return f"Cannot start: {cause.reason}"
        waits = {step.reason for step in seen.steps if isinstance(step, WaitFor)}
        return "Waiting for sites" if WaitReason.SITES in waits else STARTING
    if seen.hibernates:
        return "Hibernating" if down < seen.n else "Hibernated"
    if seen.planned is Reason.STARTING_MEMBERS and not _causes(seen):
        return STARTING
    if not seen.has_quorum:
        return f"No quorum: {CauseReason.MACHINE if _machine_refusal(seen) else _votes(seen)}"
    request = seen.observed.request
    if request is None:
        return "Checking"
    if (request.problem and request.was_sent) or _is_corrupt(seen):
        return "Requests fail"
    if _is_full(seen):
        return "Full"
    return _summary_while_available(seen, down)


def _summary_while_available(seen: Situation, down: int) -> str:
    wanted_mode = seen.desired.mode.fixed
    if seen.agreed.faulty:
        return f"{member_count(len(seen.agreed.faulty))} convicted"
    if cause := _causes(seen):
        return f"{member_count(down)} down: {cause.reason}" if down else f"Degraded: {cause.reason}"
    if down and seen.planned:
        return "Updating"
    explained = {name for found in seen.impairments if found.costs_votes for name in found.members}
    if unexplained := set(seen.missing) - explained:
        alive = seen.agreed.heard.union(m.name for m in seen.observed.members if m.answers)
        are_down = len(seen.good) >= seen.quorum and unexplained.isdisjoint(alive)
        state = _DOWN if are_down else _NOT_VOTING
        return f"{member_count(len(unexplained))} {state}"
    if explained:
        return SUMMARIES[seen.impairments[0].reason]
    if wanted_mode not in (None, seen.agreed.mode):
        return f"Switching to {wanted_mode}"
    if seen.desired.settings:
        return "Changing settings"
    acts = [step for step in seen.steps if not isinstance(step, WaitFor)]
    if acts:
        return "Updating"
    if len(seen.good) < seen.n:
        return _votes(seen)
    if seen.agreed.disputed:
        return "Answers disputed"
    if _limit_reached(seen).status == "True":
        return "At a limit"
    return SUMMARIES[seen.impairments[0].reason] if seen.impairments else "Healthy"


def _votes(seen: Situation) -> str:
    # If less than a quorum is reachable, show the number of reachable members. The number of voters
    # would mislead, because even healthy members stop voting without a quorum.
    reachable = sum(member.answers for member in seen.observed.members)
    if reachable < seen.quorum:
        return f"{reachable} of {seen.n} members are reachable"
    if seen.has_quorum and len(seen.good) < seen.quorum:
        return f"{len(seen.good)} of {seen.n} members are seen to vote"
    return f"{len(seen.good)} of {seen.n} members vote"


def _all(seen: Situation) -> Iterator[tuple[ConditionType, Verdict]]:
    yield "Available", _with_dns(seen, _available(seen))
    yield "Progressing", _progressing(seen)
    yield "Degraded", _with_dns(seen, _degraded(seen))
    yield "QuorumAtRisk", _quorum_at_risk(seen)
    yield "ByzantineFault", _byzantine_fault(seen)
    yield "ZonesSpread", _spread(seen, "zone")
    yield "NodesSpread", _spread(seen, "node")
    yield "StoreFull", _store_full(seen)
    yield "LimitReached", _limit_reached(seen)
    yield "Consistent", _consistent(seen)
    yield "Impaired", _impaired(seen)


def _with_dns(seen: Situation, verdict: Verdict) -> Verdict:
    """Mention a DNS failure in the verdict's message, if DNS could be the cause of the problem."""
    status, reason, message = verdict
    if seen.observed.dns_problem and reason in (Reason.REQUESTS_FAIL, Reason.MEMBERS_NOT_READY):
        return Verdict(status, reason, f"{message}; {seen.observed.dns_problem}")
    return verdict


def _impaired(seen: Situation) -> Verdict:
    if seen.impairments:
        return Verdict("True", seen.impairments[0].reason, describe(seen.impairments))
    return Verdict(
        "False", Reason.NOT_IMPAIRED, "no member reports a problem with a link, disk or clock"
    )


def _consistent(seen: Situation) -> Verdict:
    if seen.inconsistency is not None:
        return Verdict("False", seen.inconsistency.reason, seen.inconsistency.message)
    if (refusal := _machine_refusal(seen)) is not None:
        return Verdict("Unknown", CauseReason.MACHINE, refusal)
    return Verdict("True", Reason.NO_CONTRADICTION, "nothing shows that the members' data is wrong")


def _available(seen: Situation) -> Verdict:
    if seen.inconsistency is not None:
        return _consistent(seen)
    votes = _votes(seen)
    need = seen.quorum
    if not seen.begun:
        return Verdict(
            "False", Reason.BOOTSTRAPPING, "the members have not yet agreed on the genesis"
        )
    if seen.agreed.view is not None and len(seen.good) >= need:
        return _accepts_writes(seen, f"{votes} in term {seen.agreed.view}")
    if len(seen.good) < need and seen.has_quorum:
        return _accepts_writes(seen, votes)
    if seen.hibernates:
        return Verdict("False", Reason.HIBERNATED, _HIBERNATED)
    if seen.planned is Reason.STARTING_MEMBERS:
        return Verdict(
            "False", seen.planned, f"the members are starting: {votes}, {need} are needed"
        )
    advice = _advice_without_quorum(seen)
    return Verdict("False", Reason.QUORUM_LOST, f"{votes}, {need} are needed: {advice}")


def _advice_without_quorum(seen: Situation) -> str:
    """What to do about a lost quorum."""
    if refusal := _machine_refusal(seen):
        return f"{refusal}. If no code can repeat the results, {seen.desired.how_to_recover}"
    # The last resort is to recover from a backup, which can lose data. So first look for other
    # explanations, such as a problem with the network or a disk.
    if advice := disk_advice(seen.observed.members, seen.quorum):
        return advice
    alive = [member for member in seen.observed.members if member.answers]
    if len(alive) >= seen.quorum and sum(not m.progress for m in alive) < seen.quorum:
        return "enough members run, so wait while they load their data: see the status's progress"
    answering = set(verified_reports(seen.observed))
    sound = seen.agreed.heard - seen.agreed.suspected.keys()
    if len(answering | sound) >= seen.quorum:
        if hidden := sorted(sound.intersection(seen.desired.members) - answering):
            return f"enough members run, so check the network from here to {', '.join(hidden)}"
        if any(found.costs_votes for found in seen.impairments):
            return "enough members run, so repair the problem that the condition Impaired shows"
    if len(sound) >= seen.quorum and seen.may_have_quorum:
        return "enough members run and hear each other, but no request has got through yet"
    if seen.desired.has_policy:
        # In a network partition, the other sites seem lost to us. But they may still have a quorum
        # and accept writes.
        return (
            "this site may be cut off, so ask the other sites what they see. "
            f"If they are permanently lost and you must recover, {seen.desired.how_to_recover}. "
            f"See {HOW_TO}#respond-to-an-outage"
        )
    return f"bring the others back. If they are permanently lost, {seen.desired.how_to_recover}"


def _machine_refusal(seen: Situation) -> str | None:
    """Return the members' error message if they reject the user's custom state machine.

    Returns None unless so many members reject the machine that the quorum is lost.
    """
    causes = [member.cause for member in seen.observed.members if member.cause is not None]
    texts = [cause.text for cause in causes if cause.reason is CauseReason.MACHINE]
    return texts[0] if len(texts) > seen.down_max else None


def _is_full(seen: Situation) -> bool:
    return seen.agreed.store is not None and seen.agreed.store.full


def _is_corrupt(seen: Situation) -> bool:
    return seen.agreed.store is not None and seen.agreed.store.corrupt


def _accepts_writes(seen: Situation, votes: str) -> Verdict:
    if _is_corrupt(seen):  # the operator's test request succeeds despite this alarm
        advice = "find out who raised the alarm, then run `etcdctl alarm disarm`"
        return Verdict(
            "False", Reason.REQUESTS_FAIL, f"{votes}, but the alarm CORRUPT is raised: {advice}"
        )
    if (request := seen.observed.request) is None:
        return Verdict("False", Reason.CHECKING, f"{votes}, and a first request is under way")
    if not request.was_sent:
        why = f"the operator cannot send a request: {request.problem}"
        return Verdict("Unknown", Reason.NOT_CHECKED, f"{votes}, but {why}")
    if request.problem is not None:
        return Verdict(
            "False", Reason.REQUESTS_FAIL, f"{votes}, but a request failed: {request.problem}"
        )
    if _is_full(seen):
        return Verdict("False", Reason.STORE_FULL, f"{votes}, but {_store_full(seen).message}")
    return Verdict("True", Reason.REQUESTS_SUCCEED, f"{votes}, and requests get through")


_HIBERNATED = "spec.hibernate is true: the members are stopped, and their volumes are kept"


_ACTION_REASONS: Final[dict[type[PlanStep], Reason]] = {
    steps.EnsureKeys: Reason.CREATING_KEYS,
    steps.CreateVolume: Reason.STARTING_MEMBERS,
    steps.StartMember: Reason.STARTING_MEMBERS,
    steps.RollMember: Reason.ROLLING,
    steps.MoveMember: Reason.ROLLING,
    steps.StopMember: Reason.HIBERNATING,
    steps.GrowVolume: Reason.GROWING_VOLUMES,
    steps.ChangeKey: Reason.CHANGING_KEYS,
    **dict.fromkeys((steps.ServeBackup, steps.DropBackup), Reason.RESTORING),
    **dict.fromkeys(steps.ABOUT_GENESIS, Reason.AGREEING_ON_GENESIS),
    **dict.fromkeys(steps.ABOUT_MEMBERS, Reason.CHANGING_MEMBERS),
}


def _quorum_advice(seen: Situation) -> str:
    if seen.desired.has_policy:
        return f". To force a restart, see {HOW_TO}#manage-your-own-site"
    is_single = seen.n == seen.desired.count == 1
    return ". It is the only member: set spec.replicas to 3 for this change" if is_single else ""


def _progressing(seen: Situation) -> Verdict:
    if seen.desired.paused:
        message = "the annotation dwcp.dev/paused is set: nothing is done until it is removed"
        return Verdict("False", Reason.PAUSED, message)
    acts = [step for step in seen.steps if isinstance(step, steps.PlanAction)]
    waits = [step for step in seen.steps if isinstance(step, WaitFor)]
    # Outside hibernation, a member is stopped only to protect its data. That is not progress.
    if not seen.hibernates:
        acts = [step for step in acts if not isinstance(step, steps.StopMember)]
    if acts:
        return Verdict("True", _ACTION_REASONS[type(acts[0])], doing(acts, waits))
    if seen.hibernates:
        return Verdict("False", Reason.HIBERNATED, _HIBERNATED)
    if seen.inconsistency is not None:
        return Verdict(
            "False", Reason.NEEDS_ATTENTION, "repairs and changes have stopped: see Consistent"
        )
    if any(isinstance(step, steps.ReportRollFailed) for step in seen.steps):
        return Verdict("False", Reason.NEEDS_ATTENTION, "the change has stopped: see Degraded")
    if waits:
        cause = _causes(seen) or _usual_waits(seen)
        if cause is not None:
            return Verdict("True", cause.reason, cause.message)
        advice = _quorum_advice(seen) if waits[0].reason is WaitReason.QUORUM else ""
        return Verdict("True", waits[0].reason, waiting(waits) + advice)
    if seen.steps:
        return Verdict("False", Reason.NEEDS_ATTENTION, "manual action is needed: see Degraded")
    rule = seen.desired.mode
    runs = seen.agreed.mode
    # The mode selects Raft or PBFT. Report SwitchingMode while the mode or another setting differs
    # from the spec. A temporary fallback from Raft to PBFT after a failure is not reported, because
    # a fallback does not change the mode.
    if runs and (seen.desired.settings or rule.fixed not in (None, runs)):
        # Leave the measured round-trip time out of the message. That time keeps changing, and each
        # change would cause a status write.
        why = mode_reason(rule, runs, seen.agreed.round_trip_us, exact=False)
        return Verdict("True", Reason.SWITCHING_MODE, why)
    return Verdict("False", Reason.SETTLED, "the cluster matches the resource")


def _causes(seen: Situation) -> _Problem | None:
    """Explain why replicas are not running. Normal delays during a planned start are ignored."""
    is_planned = not seen.begun or seen.planned is not None
    needed = () if is_planned else seen.desired.members
    return _described(
        seen, [member for member in _stopped(seen) if member.fault or member.name in needed]
    )


def _usual_waits(seen: Situation) -> _Problem | None:
    """Describe the normal delays during a planned start, and name any unavailable nodes."""
    replicas = _stopped(seen)
    if (described := _described(seen, replicas)) is None:
        return None
    reason, message = described
    displaced = [
        replica for replica in replicas if replica.node_state not in (None, NodeState.READY)
    ]
    return _Problem(reason, "; ".join(filter(None, (_unreachable(displaced), message))))


def _stopped(seen: Situation) -> list[MemberObserved]:
    """The current and joining members that do not run, and for which the cause is known."""
    replicas = () if seen.hibernates else (*seen.observed.members, *seen.observed.joining)
    return [replica for replica in replicas if replica.cause is not None]


def _described(seen: Situation, replicas: list[MemberObserved]) -> _Problem | None:
    """Combine the replicas' causes into one problem, with the reason of the first cause."""
    causes = {replica.name: replica.cause for replica in replicas if replica.cause is not None}
    if not causes:
        return None
    messages = (f"{name}: {cause.text}" for name, cause in causes.items())
    first_cause = next(iter(causes.values()))
    return _Problem(first_cause.reason, grouped(seen.desired.cluster, messages))


def _degraded(seen: Situation) -> Verdict:
    if seen.inconsistency is not None:
        return Verdict("True", seen.inconsistency.reason, seen.inconsistency.message)
    fault = _fault(seen)
    cause = _causes(seen)
    problem = fault or cause
    if problem is not None:
        lost = [
            member
            for member in seen.observed.members
            if member.node_state not in (None, NodeState.READY)
        ]
        parts = [_unreachable(lost)]
        parts += [found.message for found in (cause, fault) if found is not None]
        return Verdict("True", problem.reason, "; ".join(filter(None, parts)))
    if not seen.begun:
        return _degraded_during_bootstrap(seen)
    if seen.hibernates:
        return Verdict("False", Reason.HIBERNATED, _HIBERNATED)
    missing = seen.missing
    if seen.planned is Reason.STARTING_MEMBERS:
        return Verdict("False", seen.planned, "the members are starting")
    if seen.planned is not None:
        who = missing[0] if missing else "a member"
        restarted = seen.observed.member(who)
        if restarted.cause is not None:
            return Verdict(
                "False", seen.planned, f"{with_node(restarted)} waits: {restarted.cause.text}"
            )
        return Verdict("False", seen.planned, f"{who} is being restarted for a change")
    silent = [member for member in seen.observed.joining if _is_silent(seen, member)]
    if unready := [*map(seen.observed.member, missing), *silent]:
        idle = ", ".join(member.name for member in unready if member.answers)
        parts = [_unreachable(unready)]
        if idle:
            parts.append(f"running, but not voting now: {idle}")
        return Verdict("True", Reason.MEMBERS_NOT_READY, "; ".join(filter(None, parts)))
    if absent := [name for name in seen.desired.members if name not in seen.good]:
        message = f"running, but not voting now: {', '.join(absent)}"
        if not all(_is_rejoining(seen, seen.observed.member(name)) for name in absent):
            return Verdict("True", Reason.MEMBERS_NOT_READY, message)
        return Verdict("False", Reason.MEMBERS_REJOINING, message)
    return Verdict("False", Reason.ALL_READY, f"all {seen.n} members are ready")


def _is_rejoining(seen: Situation, member: MemberObserved) -> bool:
    if has_shared_cause(seen.desired, seen.observed, member):
        return False
    return member.failing_for_ms < REJOIN_MS_MAX and not is_behind_cut_link(member, seen.agreed)


def _unreachable(members: list[MemberObserved]) -> str:
    """Name the members that do not answer, with their nodes. Empty if all answer."""
    names = ", ".join(with_node(member) for member in members if not member.answers)
    if not names:
        return ""
    return "; ".join((f"unreachable: {names}", *volume_advice(members)))


def _is_silent(seen: Situation, joining: MemberObserved) -> bool:
    return joining.failing_for_ms >= seen.desired.rolling.deadline_ms


def _is_lost(member: MemberObserved) -> bool:
    return not member.is_remote and (member.volume is Volume.ABSENT or member.fault is not None)


def _fault(seen: Situation) -> _Problem | None:
    """Find a fault in the planner's steps or in the members' reports."""
    genesis = seen.observed.genesis
    is_signing = genesis is not None and not (genesis.complete or genesis.published)
    lost = [member.name for member in seen.observed.members if _is_lost(member)]
    if is_signing and lost:
        return _Problem(
            Reason.VOLUME_LOST,
            f"the new cluster needs {lost[0]}. If its volume is lost for good, delete this cluster "
            "and its members' volumes, which have no data yet. Then create it again. But if "
            "`dwcp recover` has created it, delete nothing, and run that command again",
        )
    troubles = list(filter(None, map(_trouble, seen.steps)))
    if troubles:
        messages = (trouble.message for trouble in troubles)
        return _Problem(troubles[0].reason, grouped(seen.desired.cluster, messages))
    for member in seen.observed.members:
        if member.report is not None and (divergence := member.report.divergence) is not None:
            return _Problem(
                Reason.MEMBER_DIVERGED,
                f"{member.name} answers no client, because its state differs from the others': "
                f"{divergence.cause}. It is replaced after spec.replaceAfter",
            )
        if member.report is not None and member.report.mute is not None:
            message = (
                f"{member.name} signs nothing ({member.report.mute}): it still copies the log and "
                f"answers requests, but counts as one of the {seen.down_max} members that may fail"
            )
            if member.has_lost_its_log:
                message += (
                    ". Its log cannot be repaired, so the member is replaced if there is a quorum"
                )
            return _Problem(Reason.MEMBER_MUTE, message)
    if seen.desired.rolling.failed is not None:
        return _Problem(
            Reason.ROLLED_BACK,
            f"a member did not come back with revision {seen.desired.rolling.failed}, and the "
            "members were rolled back: change the spec, or set the annotation "
            "dwcp.dev/restart to try again",
        )
    return None


def _degraded_during_bootstrap(seen: Situation) -> Verdict:
    """Report members that never started. A new cluster needs all members to sign its genesis."""
    deadline_ms = seen.desired.rolling.deadline_ms
    late = [
        with_node(member)
        for member in seen.observed.members
        if member.identity is None
        and (member.unready_for_ms >= deadline_ms or member.node_state is NodeState.NOT_READY)
    ]
    if late:
        what = f"{', '.join(late)} did not come up"
        message = f"{what}, and a new cluster needs all members: check the Pod and its node"
        return Verdict("True", Reason.MEMBERS_NOT_READY, message)
    return Verdict("False", Reason.BOOTSTRAPPING, "the cluster is being created")


def _trouble(step: PlanStep) -> _Problem | None:
    match step:
        case steps.ReportLostVolume(member):
            return _Problem(
                Reason.VOLUME_LOST,
                f"the volume of {member} is gone, and its key with it. Another member takes its "
                "place if there is a quorum",
            )
        case steps.ReportForeignVolume(member):
            return _Problem(
                Reason.VOLUME_FOREIGN,
                f"the volume of {member} is not its original volume: put the original back",
            )
        case steps.ReportForeignGenesis(members):
            return _Problem(
                Reason.GENESIS_CONFLICT,
                f"{', '.join(members)} hold different genesis records: these volumes belong to "
                "different clusters, so keep only those of one cluster",
            )
        case steps.ReportRollFailed(member, revision):
            return _Problem(
                Reason.ROLL_FAILED,
                f"{member} did not come back with revision {revision} in time: its log says why. "
                "The rollout has stopped. Correct the spec, or replace the member. "
                "To roll back automatically, set spec.upgrade.rollback",
            )
        case steps.ReportStopped(member, code):
            return _Problem(
                Reason.MEMBER_STOPPED,
                f"{member} stopped with exit code {code} and is not started again: its log says "
                "what is wrong with its data",
            )
    return None


def _quorum_at_risk(seen: Situation) -> Verdict:
    if not seen.begun:
        return Verdict(
            "Unknown", Reason.BOOTSTRAPPING, "the members have not yet agreed on the genesis"
        )
    spare = len(seen.good) - seen.quorum
    if seen.hibernates:
        return Verdict("Unknown", Reason.HIBERNATED, _HIBERNATED)
    if seen.inconsistency is not None:  # with inconsistent data, even a quorum may not be enough
        return Verdict("Unknown", seen.inconsistency.reason, seen.inconsistency.message)
    if spare < 0 and seen.planned is Reason.STARTING_MEMBERS:
        return Verdict("Unknown", seen.planned, "the members are starting")
    if spare < 0 and seen.has_quorum:
        return Verdict("Unknown", Reason.NOT_CHECKED, f"{_votes(seen)}: do not restart any")
    if spare < 0:
        return Verdict("True", Reason.QUORUM_LOST, f"{_votes(seen)}, and writes need {seen.quorum}")
    if spare == 0:
        return Verdict(
            "True", Reason.NO_SPARE, "losing one more member would stop writes: do not restart any"
        )
    spare = seen.agreed.connected_votes(frozenset(seen.good)) - seen.quorum
    if spare <= 0:
        message = "a link is down, so losing a member could stop writes: do not restart any"
        return Verdict("True", Reason.NO_SPARE, message)
    return Verdict(
        "False", Reason.SPARE, f"writes continue if up to {spare} of the voting members fail"
    )


def _byzantine_fault(seen: Situation) -> Verdict:
    if seen.agreed.faulty:
        return Verdict("True", Reason.EVIDENCE, "; ".join(seen.agreed.faulty.values()))
    if seen.agreed.disputed:
        return Verdict("Unknown", Reason.DISPUTE, describe_disputes(seen.agreed.disputed))
    if seen.agreed.claimed:
        claims = "; ".join(seen.agreed.claimed)
        return Verdict("Unknown", Reason.CLAIM, f"too few members confirm the evidence: {claims}")
    if seen.desired.trust == "Crash":
        return Verdict(
            "False",
            Reason.NO_LIES_TOLERATED,
            "spec.trust is Crash: no lies are tolerated. No member is proven to lie; a "
            "lying member could undo acknowledged writes",
        )
    return Verdict("False", Reason.NO_EVIDENCE, "no member is proven to lie")


def _store_full(seen: Situation) -> Verdict:
    # The messages contain no sizes. Sizes keep changing, and each change would rewrite the status.
    store = seen.agreed.store
    advice = "delete keys, or raise the quota (spec.storage.size, and spec.quota if it is set)"
    if store is None:
        return Verdict("Unknown", Reason.NO_AGREEMENT, "too few members report the store's size")
    if store.retained_bytes:
        advice = (
            "spec.compaction keeps the history, which counts against the quota. Raise the quota "
            "(spec.storage.size, and spec.quota if it is set), shorten or remove spec.compaction, "
            "or compact"
        )
    low = [
        member.name
        for member in seen.observed.members
        if member.report and member.report.disk and member.report.disk.is_low
    ]
    on_disks = f"low on disk space: {', '.join(low)}; free some, or raise spec.storage.size"
    if len(low) > seen.down_max:  # with completely full disks, not even the alarm can be raised
        return Verdict("True", Reason.DISK_LOW, f"puts fail; {on_disks}")
    if store.full:
        return Verdict("True", Reason.NO_SPACE, f"puts fail with NOSPACE: {advice}")
    share = f"{NEARLY_FULL_PERCENT}% of the quota"
    if (store.data_bytes + store.retained_bytes) * 100 > store.quota_bytes * NEARLY_FULL_PERCENT:
        return Verdict("False", Reason.NEARLY_FULL, f"the store uses more than {share}: {advice}")
    if low:
        return Verdict("False", Reason.DISK_LOW, on_disks)
    return Verdict("False", Reason.HAS_SPACE, f"the data takes less than {share}")


def _limit_reached(seen: Situation) -> Verdict:
    return Verdict(*judge_limits(agreed_uses(seen.desired, seen.observed), seen.refusing))


_SPREAD_REASONS: Final = {
    "zone": (Reason.ZONES_SPREAD, Reason.ZONE_TOO_FULL, Reason.ZONES_UNKNOWN),
    "node": (Reason.NODES_SPREAD, Reason.NODE_TOO_FULL, Reason.NODES_UNKNOWN),
}


def spread_level(seen: Situation) -> int:
    """How many of the conditions ZonesSpread and NodesSpread are True."""
    verdicts = (_spread(seen, "zone"), _spread(seen, "node"))
    return sum(verdict.status == "True" for verdict in verdicts)


def _spread(seen: Situation, what: Literal["zone", "node"]) -> Verdict:
    """Whether the cluster survives the loss of any single zone or node, depending on `what`."""
    spread, too_full, not_known = _SPREAD_REASONS[what]
    places = {name: getattr(seen.observed.member(name), what) for name in seen.desired.members}
    counts = Counter(place for place in places.values() if place is not None)
    bound = seen.down_max
    full = [f"{place} holds {n}" for place, n in sorted(counts.items()) if n > bound]
    if full:
        message = f"{', '.join(full)} of {seen.n} members, but only {bound} may be down"
        # Most cloud regions have only three zones, so adding a zone may be impossible. With 6, 9 or
        # 12 members, a third of the members may be down, so three zones are enough.
        sizes = ", or use 6, 9 or 12 members" if len(counts) == 3 and 3 * bound < seen.n else ""
        advice = f"make room in more {what}s{sizes} (docs/how-to/kubernetes.md#placement)"
        return Verdict("False", too_full, f"{message}. Losing that {what} stops writes: {advice}")
    unknown = [name for name, place in places.items() if place is None]
    if unknown:
        return Verdict("Unknown", not_known, f"the {what}s of {', '.join(unknown)} are not known")
    return Verdict("True", spread, f"no {what} holds more than {bound} of {seen.n} members")
