"""What is the operator doing, or waiting for? Computes the condition Progressing."""

from typing import Final

from dwcp_operator.plan import steps
from dwcp_operator.plan.steps import PlanStep, WaitFor, WaitReason
from dwcp_operator.resource.sites import HOW_TO
from dwcp_operator.status.degraded import usual_waits, why_stopped
from dwcp_operator.status.phrases import (
    doing,
    mode_reason,
    waiting,
)
from dwcp_operator.status.situation import Situation
from dwcp_operator.status.verdict import HIBERNATED_MESSAGE, Reason, Verdict

_ACTION_REASONS: Final[frozendict[type[PlanStep], Reason]] = frozendict(
    {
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
)


def judge_progressing(seen: Situation) -> Verdict:
    """Whether the operator is working towards the spec."""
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
    if seen.hibernates and seen.stopping:
        return Verdict("True", Reason.HIBERNATING, doing(map(steps.StopMember, seen.stopping), ()))
    if seen.hibernates:
        return Verdict("False", Reason.HIBERNATED, HIBERNATED_MESSAGE)
    if seen.inconsistency is not None:
        return Verdict(
            "False", Reason.NEEDS_ATTENTION, "repairs and changes have stopped: see Consistent"
        )
    if any(isinstance(step, steps.ReportRollFailed) for step in seen.steps):
        return Verdict("False", Reason.NEEDS_ATTENTION, "the change has stopped: see Degraded")
    if waits:
        cause = why_stopped(seen) or usual_waits(seen)
        if cause is not None:
            held_back = waiting(wait for wait in waits if wait.reason is WaitReason.QUORUM)
            return Verdict(
                "True", cause.reason, "; ".join(filter(None, (cause.message, held_back)))
            )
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


def _quorum_advice(seen: Situation) -> str:
    if seen.desired.has_policy:
        return f". To force a restart, see {HOW_TO}#manage-your-own-site"
    is_single = seen.n == seen.desired.count == 1
    return ". It is the only member: set spec.replicas to 3 for this change" if is_single else ""
