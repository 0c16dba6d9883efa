"""Maintenance windows: days of the week, a time at which they open, and how long, all in UTC."""

from __future__ import annotations

from typing import Final

from dwcp_operator.resource.pods import DAYS, Window

MINUTE_MS: Final = 60_000
DAY_MS: Final = 24 * 60 * MINUTE_MS
WEEK_MS: Final = 7 * DAY_MS
_EPOCH_WEEKDAY: Final = 3
"""1 January 1970 was a Thursday."""


def opens_in_ms(window: Window, now_ms: int) -> int:
    """Milliseconds until the window opens, 0 while it is open; `now_ms` is Unix time."""
    week_ms = (now_ms + _EPOCH_WEEKDAY * DAY_MS) % WEEK_MS
    waits = []
    hours, minutes = map(int, window.start.split(":"))
    for day in map(DAYS.index, window.days):
        since_ms = (week_ms - day * DAY_MS - (hours * 60 + minutes) * MINUTE_MS) % WEEK_MS
        if since_ms < window.duration_minutes * MINUTE_MS:
            return 0
        waits.append(WEEK_MS - since_ms)
    return min(waits)
