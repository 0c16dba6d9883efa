"""The conditions Ready and Stalled, which sum up the others for Flux, Argo CD and `kubectl wait`.

They follow kstatus (kubernetes-sigs/cli-utils): a resource has failed while Stalled is True, is
current while Ready is True, and is in progress otherwise.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dwcp_operator.plan.steps import WaitReason
from dwcp_operator.resource.cluster import ClusterStatus, ConditionType, StatusCondition
from dwcp_operator.status.conditions import Reason, Status, condition
from dwcp_operator.status.events import EventReason

HOLD_S: Final = 10.0
"""How long Ready stays True while requests get through, but a running member is slow to answer."""

_PASSING: Final[Mapping[ConditionType, tuple[str, ...]]] = {
    "Available": (Reason.REQUESTS_SUCCEED, Reason.CHECKING),
    "Degraded": (Reason.ALL_READY, Reason.MEMBERS_NOT_READY, Reason.MEMBERS_REJOINING),
    "Progressing": (Reason.SETTLED, Reason.SWITCHING_MODE, WaitReason.START, WaitReason.READY),
}
"""Reasons that a healthy cluster has now and then, such as when its leader or its epoch changes."""
_Verdict = tuple[Status, str, str]
_NOT_STALLED: Final[_Verdict] = ("False", Reason.NOT_STALLED, "no lasting problem")


def held_conditions(status: ClusterStatus | None, generation: int) -> set[ConditionType]:
    """The conditions that are True for this generation of the spec."""
    conditions = status.conditions if status else ()
    return {c.type for c in conditions if (c.status, c.observed_generation) == ("True", generation)}


def inconsistency_in(status: ClusterStatus | None) -> StatusCondition | None:
    """The condition Consistent, if it is False."""
    conditions = status.conditions if status else ()
    return next((c for c in conditions if (c.type, c.status) == ("Consistent", "False")), None)


class Readiness:
    """Adds Ready and Stalled to the statuses of one cluster."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, int], float] = {}

    def added(
        self,
        before: ClusterStatus | None,
        after: ClusterStatus,
        *,
        now: str,
        monotonic_s: float,
        deadline_s: float,
        failure: str = "",
    ) -> ClusterStatus:
        """`after` with both conditions. `failure` is the error of a step that will be retried.

        A problem that the operator works on stalls the cluster after `deadline_s`. A new spec may
        be the cure, so that time starts again with each generation.
        """
        shown = {c.type: c for c in after.conditions}
        generation = after.observed_generation
        old = {c.type: c for c in (before.conditions if before else ())}
        held = held_conditions(before, generation)
        ready = _ready(shown)
        problem = _problem(shown)
        states = {"unready": ready[0] != "True", "problem": problem is not None}
        keys = [(name, generation) for name, holds in states.items() if holds]
        self._since = {key: self._since.get(key, monotonic_s) for key in keys}
        lasted_s = {name: monotonic_s - since for (name, _), since in self._since.items()}
        stalled = _NOT_STALLED
        if (cause := inconsistency_in(after)) is not None:
            ready = ("False", cause.reason, cause.message)
            stalled = ("True", cause.reason, cause.message)
        elif "Ready" in held and _is_passing(after) and lasted_s.get("unready", 0) < HOLD_S:
            ready = _READY
        elif failure and ready[0] == "True" and "Ready" not in held:
            ready = ("False", Reason.RETRYING, failure)
        elif problem is not None:
            is_idle = shown["Progressing"].status != "True" and problem.type == "Degraded"
            is_final = is_idle and problem.reason != Reason.MEMBERS_NOT_READY
            is_final = is_final or problem.reason == EventReason.SPEC_REFUSED
            if is_final or "Stalled" in held or lasted_s["problem"] >= deadline_s:
                stalled = ("True", problem.reason, problem.message)
        added = (
            condition("Ready", ready, generation, old.get("Ready"), now),
            condition("Stalled", stalled, generation, old.get("Stalled"), now),
        )
        return after.model_copy(update={"conditions": (*after.conditions, *added)})


_READY: Final[_Verdict] = ("True", Reason.READY, "the cluster matches its spec, and accepts writes")


def _ready(shown: Mapping[ConditionType, StatusCondition]) -> _Verdict:
    progressing = shown["Progressing"]
    if progressing.reason == Reason.PAUSED:  # nobody checks that the spec is applied
        return "False", progressing.reason, progressing.message
    cause = _problem(shown) or (progressing if progressing.status == "True" else None)
    if cause is None and shown["Degraded"].reason == Reason.MEMBERS_REJOINING:
        cause = shown["Degraded"]
    if cause is not None:
        return "False", cause.reason, cause.message
    if progressing.reason == Reason.HIBERNATED:  # like a Deployment that is scaled to 0
        return "True", progressing.reason, progressing.message
    return _READY


def _problem(shown: Mapping[ConditionType, StatusCondition]) -> StatusCondition | None:
    """The condition that says what is wrong, if anything is."""
    available = shown["Available"]
    progressing = shown["Progressing"]
    if progressing.reason == Reason.PAUSED:
        return None
    if shown["Degraded"].status == "True":
        return shown["Degraded"]
    is_expected = progressing.status == "True" or progressing.reason == Reason.HIBERNATED
    return None if available.status == "True" or is_expected else available


def _is_passing(status: ClusterStatus) -> bool:
    reasons = (c.reason in _PASSING[c.type] for c in status.conditions if c.type in _PASSING)
    return all(reasons) and all(member.role != "stopped" for member in status.members)


def unusable(
    previous: tuple[StatusCondition, ...], reason: str, problem: str, generation: int, now: str
) -> tuple[StatusCondition, ...]:
    """The conditions of a cluster for which nothing can be done. Nobody asks its members."""
    shown = {c.type: c for c in previous}
    statuses: dict[ConditionType, Status] = {
        "Available": "Unknown",
        "Degraded": "True",
        "Ready": "False",
        "Stalled": "True",
    }
    for kind, status in statuses.items():
        shown[kind] = condition(kind, (status, reason, problem), generation, shown.get(kind), now)
    return tuple(shown.values())
