"""The Warning events about a cluster's health. People alert on them, so none is posted in vain.

Members are missing for a moment whenever they start, restart, or change their leader or epoch. That
is no fault while Degraded says that it is planned. Otherwise it must last for a while, unless a
member has stopped. All other problems are reported at once.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dwcp_operator.resource.cluster import ClusterStatus
from dwcp_operator.status.conditions import PLANNED, Reason
from dwcp_operator.status.event_reasons import EventReason
from dwcp_operator.status.grouping import listed
from dwcp_operator.status.transitions import Transition

PATIENCE_S: Final = 10.0
SUSPICION_S: Final = 30.0
"""Members keep suspecting one that was away until they have heard from it for a while."""
_EXPECTED: Final = (Reason.BOOTSTRAPPING, Reason.STARTING_MEMBERS, Reason.HIBERNATED)
_Problem = tuple[EventReason, str, str, float]
"""The event's reason, what tells it from others with that reason, its note, and the patience."""


class Warnings:
    """Reports each problem of one cluster once. A new operator reports it again."""

    def __init__(self) -> None:
        self._since: dict[tuple[EventReason, str], float] = {}
        self._reported: set[tuple[EventReason, str]] = set()

    def due(self, status: ClusterStatus, monotonic_s: float) -> list[Transition]:
        """The warnings to post now. Call this in every round, with all conditions."""
        problems = {
            (reason, key): (note, wait_s) for reason, key, note, wait_s in _problems(status)
        }
        self._since = {key: self._since.get(key, monotonic_s) for key in problems}
        self._reported &= problems.keys()
        due = []
        for (reason, key), (note, patience_s) in problems.items():
            lasted_s = monotonic_s - self._since[reason, key]
            if lasted_s >= patience_s and (reason, key) not in self._reported:
                self._reported.add((reason, key))
                due.append(Transition(reason, note, "Warning"))
        return due


def votes_needed(status: ClusterStatus, quorum: int) -> int:
    """How many members must vote for nobody to be alarmed: a quorum, or none while they start."""
    degraded = ((c.status, c.reason) for c in status.conditions if c.type == "Degraded")
    is_expected = any(state == "False" and reason in _EXPECTED for state, reason in degraded)
    is_hibernated = any(c.reason == Reason.HIBERNATED for c in status.conditions)
    return 0 if is_expected or is_hibernated or not status.members else quorum


def _problems(status: ClusterStatus) -> Iterator[_Problem]:
    shown = {c.type: c for c in status.conditions}
    available, degraded, risk = shown["Available"], shown["Degraded"], shown["QuorumAtRisk"]
    is_planned = degraded.status == "False" and degraded.reason in PLANNED
    has_begun = available.reason not in _EXPECTED
    has_stopped = not is_planned and any(member.role == "stopped" for member in status.members)
    patience_s = 0.0 if has_stopped else PATIENCE_S
    if has_begun and not is_planned:
        if missing := [m.name for m in status.members if not m.ready]:
            note = f"not voting: {listed(missing)}"
            yield EventReason.MEMBER_NOT_READY, note, note, patience_s
        for why in sorted({member.suspicion for member in status.members if member.suspicion}):
            names = listed([member.name for member in status.members if member.suspicion == why])
            note = f"{names}: suspected by other members: {why}"
            yield EventReason.MEMBER_SUSPECTED, note, note, SUSPICION_S
        if risk.status == "True" and len(status.members) > 1:  # one member never has a spare
            yield EventReason.QUORUM_AT_RISK, "", f"{risk.reason}: {risk.message}", patience_s
    if has_begun and available.status == "False":
        yield EventReason.UNAVAILABLE, "", f"{available.reason}: {available.message}", patience_s
    if degraded.status == "True":
        note = f"{degraded.reason}: {degraded.message}"
        is_certain = degraded.reason != Reason.MEMBERS_NOT_READY
        yield EventReason.DEGRADED, note, note, 0.0 if is_certain else patience_s
