"""The clock of background tasks, and their sleep until a deadline or an event."""

import asyncio
import time
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final, TypeVar

REST_S_MAX: Final = 0.5
"""The longest pause after a slice that took too long. The process may have been frozen in it."""

_T = TypeVar("_T")


def monotonic_ms() -> int:
    """The monotonic clock in whole milliseconds."""
    return int(time.monotonic() * 1000)


async def wait_at_most(seconds: float | None, event: Awaitable[_T]) -> _T | None:
    """Wait for something, or cancel it and return None when the time is over."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            return await event
    return None


async def give_way(began_s: float, slice_s: float = 0.01) -> None:
    """Yield after a slice of work. If it took twice its time or more, rest for the excess.

    `began_s` is from `time.monotonic`. A write needs many turns of the event loop. Without the
    rest, each turn would wait for another long slice.
    """
    excess_s = min(time.monotonic() - began_s - slice_s, REST_S_MAX)
    await asyncio.sleep(excess_s if excess_s >= slice_s else 0)


def until_next_s(period_s: float) -> float:
    """The time until the clock's next multiple of a period, which is at least a tenth of it.

    Periodic tasks that sleep for this long wake up together. Waking up costs more than their work.
    """
    return 1.1 * period_s - (time.monotonic() + period_s / 10) % period_s
