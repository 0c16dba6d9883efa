"""Decides when `Driver` runs the next step of its session.

A step sends queued requests and delivers answers. It is needed after each input, and when one of
the session's timeouts is due. All inputs in one turn of the event loop share a step, so that
concurrent calls can share a signed request.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable


class StepScheduler:
    """Calls `step` on the event loop. At most one step and one timer are pending at a time."""

    def __init__(self, loop: asyncio.AbstractEventLoop, step: Callable[[], None]) -> None:
        self._loop = loop
        self._step = step
        self._is_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = math.inf

    def wake(self) -> None:
        """Run a step after everything else that happens in this turn of the loop."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._run)

    def wake_by(self, deadline_ms: int) -> None:
        """Run a step at this time of the loop's clock, or earlier."""
        # A timer that fires too early costs less than moving the timer at every step.
        if deadline_ms < self._timer_ms:
            self.cancel_timer()
            self._timer = self._loop.call_at(deadline_ms / 1000, self._on_timer)
            self._timer_ms = deadline_ms

    def cancel_timer(self) -> None:
        """Undo `wake_by`."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._timer_ms = math.inf

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_ms = math.inf
        self.wake()

    def _run(self) -> None:
        self._is_scheduled = False
        self._step()
