"""Decides whether a write to the log is worth a thread.

Handing a write to a thread and getting the answer back costs processor time and context switches:
for a single write, about a sixth of everything that a replica does. With a fast disk, it is cheaper
to let the event loop wait for the sync.
"""

from __future__ import annotations

from collections import deque
from typing import Final

QUICK_S_MAX: Final = 0.002
"""If half of the latest syncs took less, the event loop waits for the next one."""
STALL_S_MAX: Final = 0.05
"""A single sync that took longer is enough to use the thread again for a while."""
REMEMBERED: Final = 16


class DiskPace:
    """Remembers how long the latest syncs took."""

    def __init__(self) -> None:
        self._latest_s: deque[float] = deque(maxlen=REMEMBERED)
        self.is_quick = False

    def note(self, took_s: float) -> None:
        """Add the duration of a sync."""
        self._latest_s.append(took_s)
        times_s = sorted(self._latest_s)
        is_known = len(times_s) == REMEMBERED and times_s[-1] <= STALL_S_MAX
        self.is_quick = is_known and times_s[REMEMBERED // 2 - 1] <= QUICK_S_MAX
