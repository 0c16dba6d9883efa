"""Decides whether a write to the log is worth a thread.

Handing a write to a thread and getting the answer back costs processor time and context switches:
for a single write, about a sixth of everything that a replica does. With a fast disk, it is cheaper
to let the event loop wait for the sync.
"""

from __future__ import annotations

from collections import deque

from dwcp_replica.limits import NodeLimits


class DiskPace:
    """Remembers how long the latest syncs took."""

    def __init__(self, limits: NodeLimits) -> None:
        self._limits = limits
        self._latest_s: deque[float] = deque(maxlen=limits.syncs_remembered)
        self.is_quick = False

    def note(self, took_s: float) -> None:
        """Add the duration of a sync."""
        self._latest_s.append(took_s)
        times_s, limits = sorted(self._latest_s), self._limits
        is_known = len(times_s) == self._latest_s.maxlen and times_s[-1] <= limits.sync_stall_s_max
        self.is_quick = is_known and times_s[len(times_s) // 2 - 1] <= limits.quick_sync_s_max
