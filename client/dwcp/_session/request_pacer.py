"""Decides when to send waiting operations, so that many of them share one request.

A request costs the replicas almost the same with one operation as with a thousand, so a client does
best when all its callers share one. Callers in a loop come back together: a caller that got an
answer usually asks again within a moment. After an answer to N callers the next request therefore
waits for N operations, as long as they keep coming. A single caller never waits, because its next
operation is the one that is awaited.

If most callers are reading, those that have written return later, after some reads of their own. A
log entry costs several times as much as a query, so they are awaited for up to a round trip.

While a request is in flight, operations queue up for the next one, which is sent when the answer
arrives. It is sent earlier in two cases. If the members are far away, several requests are in
flight at a time, a quarter of the round trip apart. And a request that takes three times as long as
usual no longer blocks the next one.

A call may say that it can wait, as a gateway's lease renewals do. It then leaves with the next call
that is due, or with a full request.

Very many callers are split over a few requests. The client then prepares one request while the
replicas work on another, instead of both waiting for each other.

This module does no I/O and reads no clock. session.py and reads.py supply the time.
"""

from __future__ import annotations

import math
from typing import Final

NEWEST_SHARE: Final = 8
"""The newest sample has a weight of 1/8, as in TCP's round-trip estimate (RFC 6298)."""
PAUSE_SHARE: Final = 8
PAUSE_MS_MAX: Final = 10
"""Stop waiting for callers if none has returned for an eighth of the round trip, or for this long,
whichever is shorter."""
READING_MS_MAX: Final = 20
"""The longest wait for callers that read between their writes."""
APART_SHARE: Final = 4
FAR_MS: Final = 50
"""A leader counts as far away if its fastest answer took longer than this. Load also delays
answers, but rarely the fastest one."""
LATE: Final = 3
"""A request that takes this many times as long as usual no longer blocks the next one."""
FULL_ENVELOPE: Final = 320
FULL_QUERY: Final = 96
"""With this many callers, a request's overhead is small beside the cost of its operations."""
OVERLAP_MAX: Final = 3
"""A full request is sent at once while fewer than this many requests are in flight."""


class RequestPacer:
    """Paces the requests of one kind. Times are milliseconds of the caller's clock.

    A request in flight delays the next one by at least `apart_ms`. 0 turns pacing off. A request of
    `full` callers waits for no further ones.
    """

    def __init__(self, apart_ms: int, full: int) -> None:
        self._apart_ms = apart_ms
        self._full = full
        self._usual_ms = 0.0
        self._quickest_ms = math.inf
        self._expected = 0
        """How many callers the next request waits for."""
        self._seen = 0
        self._until_ms = 0
        """When to stop waiting for the expected callers."""
        self._sent_ms = 0
        self._leader: int | None = None

    def note_leader(self, leader: int) -> None:
        """Note which member gets the requests. A new leader may be nearer or farther away."""
        if leader != self._leader:
            self._leader = leader
            self._quickest_ms = math.inf

    def sent(self, now_ms: int) -> None:
        """A request was sent."""
        self._sent_ms = now_ms
        self._expected = 0

    def answered(self, callers: int, waiting: int, took_ms: int, now_ms: int) -> None:
        """A request of this many callers was answered. Expect them, plus those already waiting."""
        self._usual_ms += (took_ms - self._usual_ms) / NEWEST_SHARE
        self._quickest_ms = min(self._quickest_ms, took_ms)
        self._expected = max(self._expected, waiting) + callers
        self._extend_wait(now_ms)

    def note_readers(self, readers: int, now_ms: int) -> None:
        """Note how many callers are reading when a write is answered."""
        if readers > self._expected:
            self._until_ms = now_ms + min(READING_MS_MAX, round(self._usual_ms))

    def note_waiting(self, waiting: int, now_ms: int) -> None:
        """Note whether more operations wait than when this was last called."""
        if waiting > self._seen:
            self._extend_wait(now_ms)
        self._seen = waiting

    def due_ms(self, waiting: float, out: int, earliest_ms: int = 0) -> int:
        """When to send `waiting` operations while `out` requests are in flight."""
        if not self._apart_ms or (waiting >= self._full and out < OVERLAP_MAX):
            return 0
        gathered_ms = 0 if waiting >= self._expected else self._until_ms
        due_ms = max(earliest_ms, gathered_ms)
        if out:
            due_ms = max(due_ms, self._sent_ms + self._gap_ms())
        return due_ms

    def _extend_wait(self, now_ms: int) -> None:
        pause_ms = min(PAUSE_MS_MAX, round(self._usual_ms / PAUSE_SHARE))
        self._until_ms = max(self._until_ms, now_ms + max(1, pause_ms))

    def _gap_ms(self) -> int:
        """How long a request holds back the next one."""
        if FAR_MS < self._quickest_ms < math.inf:
            return round(self._quickest_ms / APART_SHARE)
        return max(self._apart_ms, round(LATE * self._usual_ms))
