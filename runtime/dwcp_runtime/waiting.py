"""Helps background tasks to wait, and to share the event loop with requests."""

import asyncio
import time
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final, TypeVar

REST_S_MAX: Final = 0.5
"""The longest pause in `give_way`. Work can seem to take very long if the process was suspended."""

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
    """Let other tasks run after a slice of work that began at `began_s` (`time.monotonic`).

    If the work took at least twice `slice_s`, sleep for as long as it overran. A client's write
    needs many iterations of the event loop. Without the sleep, each of them would wait for another
    long slice.
    """
    excess_s = min(time.monotonic() - began_s - slice_s, REST_S_MAX)
    await asyncio.sleep(excess_s if excess_s >= slice_s else 0)


def until_next_s(period_s: float) -> float:
    """The time until the clock reaches the next multiple of `period_s`.

    Periodic tasks that sleep for this long wake up together. That saves processor time, because
    waking the process costs more than their work. A multiple that is less than a tenth of a period
    away is skipped.
    """
    margin_s = period_s / 10
    into_period_s = (time.monotonic() + margin_s) % period_s
    return margin_s + period_s - into_period_s
