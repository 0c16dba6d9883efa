"""Decides whether the event loop waits for a write to the log, and notices a stalled disk.

Handing a write to another task, and waking the event loop for its result, costs processor time.
With a fast disk, it is cheaper to let the event loop wait for the disk's thread.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from dwcp_replica.limits import NodeLimits

STALL_SHOWN_S: Final = 5.0
"""After a slow write, the disk counts as stalled for this long, or until a quick write follows."""


class DiskPace:
    """Remembers how long the latest syncs took."""

    def __init__(self, limits: NodeLimits) -> None:
        self._limits = limits
        self._latest_s: deque[float] = deque(maxlen=limits.syncs_remembered)
        self.is_quick = False
        """True if recent syncs were so fast that the event loop may wait for the next one."""
        self._began_s: float | None = None
        self._ended_s = 0.0
        self._waited_s = 0.0

    def begin_wait(self, now_s: float) -> None:
        """Note that messages now wait for the disk."""
        self._began_s = now_s

    def end_wait(self, now_s: float) -> None:
        """Note that the disk has answered."""
        assert self._began_s is not None, "a wait ends that has not begun"
        self._waited_s = now_s - self._began_s
        self._ended_s = now_s
        self._began_s = None

    def is_stalled(self, now_s: float, request_timeout_s: float) -> bool:
        """True if the current write, or one that has just ended, delays votes for too long."""
        patience_s = max(self._limits.disk_stalled_s_min, request_timeout_s)
        if self._began_s is not None and now_s - self._began_s > patience_s:
            return True
        # The last write counts too, or a very slow disk would look healthy whenever a write starts.
        return self._waited_s > patience_s and now_s - self._ended_s <= STALL_SHOWN_S

    def note(self, took_s: float) -> None:
        """Add the duration of a sync."""
        self._latest_s.append(took_s)
        times_s = sorted(self._latest_s)
        limits = self._limits
        has_enough_samples = len(times_s) == self._latest_s.maxlen
        has_stalled = times_s[-1] > limits.sync_stall_s_max
        median_s = times_s[len(times_s) // 2 - 1]
        self.is_quick = (
            has_enough_samples and not has_stalled and median_s <= limits.quick_sync_s_max
        )
