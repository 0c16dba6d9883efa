"""Helpers with which background tasks wait, so that they do not hold up client requests."""

import asyncio
import time
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final

REST_S_MAX: Final = 0.5
"""The longest pause in `give_way`.

That pause grows with the duration of the preceding work. If the process was suspended for an hour
during the work, an unlimited pause would last another hour.
"""


def monotonic_ms() -> int:
    """The monotonic clock in whole milliseconds."""
    return int(time.monotonic() * 1000)


async def wait_at_most[T](seconds: float | None, event: Awaitable[T]) -> T | None:
    """Await `event` and return its result. On a timeout, cancel it and return None."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            return await event
    return None


async def give_way(began_s: float, slice_s: float = 0.01) -> None:
    """Let other tasks run after a slice of work that began at `began_s` (`time.monotonic`).

    A slice should take about `slice_s`. If it took at least twice as long, sleep for the excess
    time. A client request needs many iterations of the event loop. Without the sleep, the request
    would wait for one long slice in every iteration.
    """
    excess_s = min(time.monotonic() - began_s - slice_s, REST_S_MAX)
    await asyncio.sleep(excess_s if excess_s >= slice_s else 0)


def until_next_s(period_s: float) -> float:
    """The time until the clock reaches the next multiple of `period_s`.

    Periodic tasks that sleep for this long wake up together. That saves processor time, because
    waking the process costs more than the tasks themselves. If the next multiple is less than a
    tenth of a period away, the multiple after it is used.
    """
    margin_s = period_s / 10
    into_period_s = (time.monotonic() + margin_s) % period_s
    return margin_s + period_s - into_period_s
