"""The wait before a leader starts a new term for a candidate that was not elected."""

from __future__ import annotations

from typing import Final

from dwcp.limits import Backoff

READMIT_FACTOR_MAX: Final = 1024
FORGIVEN_AFTER_MS: Final = 24 * 3600 * 1000


class Readmission:
    """How long a leader lets a member wait that has moved to a later term alone.

    That member cannot vote until the others follow it, which costs an election.

    Invariant: the wait doubles each time within a day, because a liar could ask again and again.
    """

    def __init__(self) -> None:
        self._since_ms: int | None = None
        self._last_ms = 0
        self._count = 0

    def wait(self, now_ms: int, first_wait_ms: int) -> bool:
        """Note that a member is waiting. Returns True once it has waited long enough."""
        if self._since_ms is None:
            self._since_ms = now_ms
        if now_ms - self._last_ms > FORGIVEN_AFTER_MS:
            self._count = 0
        backoff = Backoff(first_wait_ms, READMIT_FACTOR_MAX * first_wait_ms)
        return now_ms - self._since_ms >= backoff.wait_ms(self._count)

    def end_wait(self) -> None:
        """Note that no member is waiting any more."""
        self._since_ms = None

    def count(self, now_ms: int) -> None:
        """Note that the term changes for a waiting member. The next one waits twice as long."""
        self._count += 1
        self._last_ms = now_ms
