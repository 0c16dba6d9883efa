"""Chooses the member that sends large data. The others send only its signed hash.

Up to f members may lie, so f+1 must vouch for an answer. But the client needs the bytes only once
(Castro and Liskov 1999, section 5.1). It asks the nearest member, the *source*, for the data, and
the others for the hash. Data counts only if it has the hash that f+1 members signed. So nothing
here affects safety: a bad choice costs only time and traffic.

Usually the data arrives before the hashes. Otherwise a `Download` begins:

    the source is gone, or sent other data ──at once──────────────┐
    the source is silent ──after `read_ms` and two round trips────┼──> ask one more member
    the source is still sending ──after `retry_ms` or more────────┘

Earlier sources may still finish, because the slow link may be the client's own. A source that
failed is avoided for a while, so it cannot delay every answer. One that was slow counts as farther
away: a busy neighbour may still be quicker than another region.

Reads, replies from the log and watches all use this module. It does no I/O and reads no clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from typing import Final

from dwcp._session.operation_queue import Limits

AVOIDED_MS: Final = 10_000
SLOW_MEMORY_FACTOR: Final = 20
"""After a slow delivery, the source counts as slow for the waiting time multiplied by this."""
SLOW_MS_MIN: Final = 20
SLOW_BYTES_PER_MS: Final = 20_000
"""A source is slow if it needs SLOW_MS_MIN more than this rate allows."""
ROUND_TRIPS_MIN: Final = 3
FIRST_WINDOW_BYTES: Final = 16 * 1024
"""A transfer takes one more round trip each time that TCP has to double this."""
EQUALLY_NEAR_MS: Final = 5


class Sources:
    """How near each member is, and which ones are avoided. Its users keep `now_ms` up to date."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.limits = limits or Limits()
        self.now_ms = 0
        self.is_sending: Callable[[int], bool] = lambda _member: False
        """Tells whether a part of a member's next message has arrived. The shell sets it."""
        self.last_download_ms = 0
        self._round_trips_ms: dict[int, float] = {}
        self._avoided_until_ms: dict[int, int] = {}
        self._slow_until_ms: dict[int, int] = {}
        self._slowness_ms: dict[int, float] = {}

    def round_trip_ms(self, member: int) -> float:
        """The quickest exchange on the member's connection, or `read_ms` if there was none."""
        return self._round_trips_ms.get(member, self.limits.read_ms)

    def connected(self, member: int, round_trip_ms: float) -> None:
        """Measure a new connection from the start, because it may take another route."""
        self._round_trips_ms[member] = round_trip_ms

    def replied(self, member: int, took_ms: int) -> None:
        """Note how long a member needed to reply."""
        if took_ms < self._round_trips_ms.get(member, math.inf):
            self._round_trips_ms[member] = took_ms

    def choose(self, members: Iterable[int], preferred: Collection[int] = ()) -> int:
        """The nearest of `members` that is not avoided, or a `preferred` one that is as good."""
        nearest = min(members, key=self._rank)
        if not preferred or nearest in preferred:
            return nearest
        other = min(preferred, key=self._rank)
        is_avoided = self._avoided_until_ms.get(other, 0) > self.now_ms
        is_near = self._distance_ms(other) <= self._distance_ms(nearest) + EQUALLY_NEAR_MS
        return other if is_near and not is_avoided else nearest

    def avoid(self, member: int) -> None:
        """Prefer all other members for a while."""
        self._avoided_until_ms[member] = self.now_ms + AVOIDED_MS

    def delivered(self, member: int, size_bytes: int, waited_ms: int) -> None:
        """Judge a source whose data came `waited_ms` after it was due."""
        self.last_download_ms = waited_ms
        self._avoided_until_ms.pop(member, None)
        excess_ms = waited_ms - SLOW_MS_MIN - size_bytes / SLOW_BYTES_PER_MS
        if excess_ms > 0:
            round_trips = ROUND_TRIPS_MIN + (size_bytes // FIRST_WINDOW_BYTES).bit_length()
            self._slowness_ms[member] = excess_ms / round_trips
            slow_for_ms = min(SLOW_MEMORY_FACTOR * waited_ms, AVOIDED_MS)
            self._slow_until_ms[member] = self.now_ms + slow_for_ms

    def _distance_ms(self, member: int) -> float:
        if self._slow_until_ms.get(member, 0) > self.now_ms:
            return self.round_trip_ms(member) + self._slowness_ms[member]
        return self.round_trip_ms(member)

    def _rank(self, member: int) -> tuple[int, float, int]:
        usable_at_ms = max(self._avoided_until_ms.get(member, 0), self.now_ms)
        return usable_at_ms, self._distance_ms(member), member


class Download:
    """The wait for data whose hash is agreed. `first` are the members that should have sent it."""

    def __init__(self, sources: Sources, first: Iterable[int], timeout_ms: int = 0) -> None:
        self.asked: set[int] = set()
        """The members that `next_source` has returned."""
        self.due_ms = sources.now_ms
        """When to call `next_source` again, unless something arrives earlier."""
        self.is_exhausted = False
        """True if the data is late, and nobody is left to ask."""
        self._sources = sources
        self._since_ms = dict.fromkeys(first, sources.now_ms)
        """Since when each source's data is due, in the order in which they were first asked."""
        self._last_asked_ms = sources.now_ms
        usual_ms = max(sources.limits.retry_ms, 2 * sources.last_download_ms)
        # A liar that trickles looks like a slow link, so most of the time is kept for the others.
        sending_ms_max = timeout_ms // 3
        if not sending_ms_max:
            sending_ms_max = sources.limits.retry_ms_max
        self._sending_ms = min(usual_ms, sending_ms_max)

    def next_source(self, awaited: set[int], candidates: set[int], faulty_max: int) -> int | None:
        """The candidate to ask for the data now, if any. `awaited` members may still send it."""
        sources = self._sources
        self.due_ms = sources.now_ms + sources.limits.read_ms
        self.is_exhausted = False
        sending = sum(map(sources.is_sending, awaited))
        # A member that has failed within a message looks as if it were still sending.
        if sending > faulty_max:  # one of them works, and another copy would only slow it down
            return None
        is_arriving = sending > 0
        if awaited:
            late_ms = self._last_asked_ms + self._patience_ms(awaited, is_arriving=is_arriving)
            if sources.now_ms < late_ms:
                self.due_ms = min(self.due_ms, late_ms)
                return None
        for member in awaited:
            sources.avoid(member)
        remaining = sorted(candidates - awaited - self.asked)
        if not remaining:
            self.is_exhausted = True
            return None
        # If a distant source is too slow, an avoided neighbour is the better hope.
        nearest = min(remaining, key=sources.round_trip_ms)
        source = nearest if is_arriving else sources.choose(remaining)
        self.asked.add(source)
        self._since_ms[source] = self._last_asked_ms = sources.now_ms
        return source

    def finish(self, source: int, size_bytes: int) -> None:
        """The data has come from `source`. Avoid the members that it has overtaken."""
        if source not in self._since_ms:
            return
        for member in self._since_ms:
            if member == source:
                break
            self._sources.avoid(member)
        waited_ms = self._sources.now_ms - self._since_ms[source]
        self._sources.delivered(source, size_bytes, waited_ms)

    def _patience_ms(self, awaited: set[int], *, is_arriving: bool) -> int:
        round_trip_ms = max(map(self._sources.round_trip_ms, awaited))
        silent_ms = self._sources.limits.read_ms + round(2 * round_trip_ms)
        # Each further copy slows down the others if they share the client's link.
        return max(silent_ms, self._sending_ms * len(awaited)) if is_arriving else silent_ms
