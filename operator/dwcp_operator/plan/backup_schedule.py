"""When the next backup is due."""

from __future__ import annotations

from typing import Final

from dwcp.limits import Backoff

RETRY: Final = Backoff(10_000, 600_000)
CLOCK_SKEW_MS_MAX: Final = 30_000


def due_in_ms(every_ms: int | None, taken: int, failures: int, since_ms: int | None) -> int | None:
    """Milliseconds until the next attempt: 0 if it is due, None if there will be none.

    `since_ms` is the time since the last attempt ended, None before the first. A failed attempt is
    retried after 10 s, doubling to 10 minutes, but never later than the next scheduled one. If the
    last attempt seems to be in the future, a clock was wrong, and the next one is due at once.
    """
    if since_ms is None:
        return 0
    if failures:
        wait_ms = RETRY.wait_ms(failures - 1)
        if every_ms is not None:
            wait_ms = min(wait_ms, every_ms)
    elif every_ms is not None:
        wait_ms = every_ms
    else:
        return None if taken else 0
    return 0 if since_ms < -CLOCK_SKEW_MS_MAX else max(0, wait_ms - max(0, since_ms))
