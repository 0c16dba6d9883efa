"""Sums up a cluster's health in a few words, such as "Healthy" or "1 member down"."""

from typing import Final

from dwcp_operator.plan.observation import (
    CauseReason,
)
from dwcp_operator.plan.steps import WaitFor, WaitReason
from dwcp_operator.status.availability import describe_votes, is_corrupt, is_full, machine_refusal
from dwcp_operator.status.capacity import judge_limit_reached
from dwcp_operator.status.degraded import why_stopped
from dwcp_operator.status.impairments import SUMMARIES
from dwcp_operator.status.phrases import (
    member_count,
)
from dwcp_operator.status.situation import Situation
from dwcp_operator.status.verdict import Reason

_DOWN: Final = "down"
_NOT_VOTING: Final = "not seen to vote"
ABOUT_MISSING_MEMBERS: Final = (f"member {_DOWN}", f"members {_DOWN}", _NOT_VOTING)
"""A summary ends with one of these phrases if members are missing and the cause is unknown."""
STARTING: Final = "Starting"
WORKING: Final = ("Healthy", "At a limit", *SUMMARIES.values())
"""The summaries of a working cluster. reconciler.py may replace them to show another problem."""


def summary(seen: Situation) -> str:
    """The cluster's health in a few words. If there are several problems, name the worst."""
    down = len(seen.missing)
    if seen.inconsistency is not None:
        return seen.inconsistency.summary
    if seen.desired.paused:
        return "Paused"
    if not seen.begun:
        if cause := why_stopped(seen):
            return f"Cannot start: {cause.reason}"
        waits = {step.reason for step in seen.steps if isinstance(step, WaitFor)}
        return "Waiting for sites" if WaitReason.SITES in waits else STARTING
    if seen.hibernates:
        return "Hibernating" if down < seen.n or seen.stopping else "Hibernated"
    if seen.planned is Reason.STARTING_MEMBERS and not why_stopped(seen):
        return STARTING
    if not seen.has_quorum:
        return (
            f"No quorum: {CauseReason.MACHINE if machine_refusal(seen) else describe_votes(seen)}"
        )
    request = seen.observed.request
    if request is None:
        return "Checking"
    if (request.problem and request.was_sent) or is_corrupt(seen):
        return "Requests fail"
    if is_full(seen):
        return "Full"
    return _summary_while_available(seen, down)


def _summary_while_available(seen: Situation, down: int) -> str:
    wanted_mode = seen.desired.mode.fixed
    if seen.agreed.faulty:
        return f"{member_count(len(seen.agreed.faulty))} convicted"
    if cause := why_stopped(seen):
        return f"{member_count(down)} down: {cause.reason}" if down else f"Degraded: {cause.reason}"
    if down and seen.planned:
        return "Updating"
    explained = {*found.members for found in seen.impairments if found.costs_votes}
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
        return describe_votes(seen)
    if seen.agreed.disputed:
        return "Answers disputed"
    if judge_limit_reached(seen).status == "True":
        return "At a limit"
    return SUMMARIES[seen.impairments[0].reason] if seen.impairments else "Healthy"
