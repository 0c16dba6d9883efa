"""How long each member has been failing, in the resource's status, so that a restart keeps it.

A member fails if it does not vote in the current view, or is far behind. The time counts only while
the others have a quorum, and starts again after an outage of the whole cluster. An operator that
has just started gives every member some time to come back before it acts on an old status.

The status holds wall times. `FailureClock` moves them along when the wall clock jumps, so that a
jump neither replaces a member early nor delays its replacement.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from dwcp_operator.plan.departures import is_failing
from dwcp_operator.plan.observation import Observed
from dwcp_operator.plan.shared_causes import has_shared_cause
from dwcp_operator.resource.cluster import ClusterStatus
from dwcp_operator.status.cluster_status import has_quorum
from dwcp_operator.status.conditions import Situation

GRACE_S: Final = 60.0
"""How long a quorum must be observed before stored failure times can replace a member, and how long
the quorum may be missing before those times are reset."""
JUMP_S: Final = 30.0
"""A smaller difference between the two clocks may be the duration of a round."""


class FailureClock:
    """Compares the time that has passed since a status was written, by both of our clocks.

    A status was written when its members were last seen. For one that another process wrote, the
    time until this process first sees it does not count.
    """

    def __init__(self) -> None:
        self._written: tuple[str, float] | None = None

    def adjusted(
        self, status: ClusterStatus | None, now: str, monotonic_s: float
    ) -> ClusterStatus | None:
        """The status, with failure times that fit the wall time `now`."""
        if status is None or (written := status.last_seen) is None:
            return status
        if self._written is None or self._written[0] != written:
            self._written = (written, monotonic_s)
        jump_s = _seconds_between(written, now) - (monotonic_s - self._written[1])
        if abs(jump_s) < JUMP_S:
            return status
        moved = tuple(
            m.model_copy(
                update={"failing_since": m.failing_since and _plus(m.failing_since, jump_s)}
            )
            for m in status.members
        )
        return status.model_copy(update={"members": moved})


def observed_at(observed: Observed, now: str) -> str:
    """When the members were last seen, or `now` if none has answered."""
    return max((m.report.seen_at for m in observed.members if m.report is not None), default=now)


def failing_since(seen: Situation, before: ClusterStatus | None, now: str) -> Mapping[str, str]:
    """Since when each failing member has been failing, for the next status (RFC 3339)."""
    if not seen.begun or seen.desired.paused or seen.desired.hibernate:
        return {}
    if seen.inconsistency is not None:  # otherwise members would be replaced as soon as it ends
        return {}
    members = before.members if before is not None else ()
    known = {m.name: m.failing_since for m in members if m.failing_since is not None}
    if len(seen.good) < seen.quorum and not seen.observed.joining:
        return known if _lost_for_s(before, now) < GRACE_S else {}
    return {
        name: known.get(name) or now
        for name in seen.desired.members
        if is_failing(seen.observed.member(name), seen.agreed)
        and not has_shared_cause(seen.desired, seen.observed, seen.observed.member(name))
    }


def _lost_for_s(before: ClusterStatus | None, now: str) -> float:
    """How long the status has reported a lost quorum; 0 if it reports none."""
    available = [
        c for c in (before.conditions if before is not None else ()) if c.type == "Available"
    ]
    lost = [c for c in available if c.status == "False" and not has_quorum(before)]
    since = lost[0].last_transition_time if lost else now
    return _seconds_between(since, now)


def with_failing(
    observed: Observed, status: ClusterStatus | None, now: str, watched_s: float
) -> Observed:
    """The observation, with the failing times from the last status.

    `watched_s`: how long this process has seen a quorum without interruption. A change that has
    begun continues at once.
    """
    after_s = GRACE_S if not observed.joining else 0.0
    known = {m.name: m.failing_since for m in status.members} if status is not None else {}
    members = tuple(
        replace(m, failing_for_ms=_ms_between(since, now, watched_s, after_s))
        if (since := known.get(m.name)) is not None
        else m
        for m in observed.members
    )
    return replace(observed, members=members)


def _ms_between(since: str, now: str, watched_s: float, after_s: float) -> int:
    """Milliseconds that a member has been failing. Stored times count after GRACE_S."""
    span_s = _seconds_between(since, now)
    # The stored time may predate an outage of the operator or the cluster. Believing it at once
    # would replace members that are just coming back.
    believed_s = span_s if watched_s >= after_s else min(span_s, watched_s)
    return max(0, int(believed_s * 1000))


def _plus(time: str, seconds: float) -> str:
    return f"{datetime.fromisoformat(time) + timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%SZ}"


def _seconds_between(since: str, now: str) -> float:
    return (datetime.fromisoformat(now) - datetime.fromisoformat(since)).total_seconds()
