"""Answers a kubelet's readiness probes so that they fail only if something is wrong.

Kubernetes posts a Warning event for every failed probe, and keeps probing a container until its Pod
is torn down. So a probe waits a moment for a server that is not ready, and a server that is told to
stop does so just after a probe: its Pod is then gone before the next one.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from dwcp_runtime.probe_settings import PERIOD_S

PATIENCE_S: Final = 3.0
"""How long a probe waits for a server to become ready."""
FRESH_SHARE: Final = 0.1
"""In this part of the period after a probe, there is still time to stop before the next one."""
POLL_S: Final = 0.1


class KubeletProbes:
    """The readiness probes of one server. Without any, it stops at once."""

    def __init__(
        self,
        is_stopping: Callable[[], bool],
        period_s: float = PERIOD_S,
        patience_s: float = PATIENCE_S,
    ) -> None:
        self._is_stopping = is_stopping
        self._period_s = period_s
        self._patience_s = patience_s
        self._probed_s = -math.inf
        self._probed = asyncio.Event()

    async def answer(self, why_not_ready: Callable[[], Awaitable[str | None]]) -> str | None:
        """Why the probe fails, or None. A stopping Pod has left its Services, so it passes."""
        self._probed_s = began_s = time.monotonic()
        self._probed.set()
        asking = asyncio.create_task(self._ask(why_not_ready, began_s + self._patience_s))
        try:
            # A check can take seconds, and must not hold the probe until the server is gone.
            while not self._is_stopping() and not asking.done():
                await asyncio.wait((asking,), timeout=POLL_S)
            return None if self._is_stopping() else asking.result()
        finally:
            asking.cancel()

    @staticmethod
    async def _ask(
        why_not_ready: Callable[[], Awaitable[str | None]], until_s: float
    ) -> str | None:
        reason = await why_not_ready()
        while reason is not None and time.monotonic() < until_s:
            await asyncio.sleep(POLL_S)
            reason = await why_not_ready()
        return reason

    async def wait_for_gap(self) -> None:
        """If the server is stopping, wait until a probe is answered, for a period at most."""
        age_s = time.monotonic() - self._probed_s
        if not self._is_stopping() or age_s > 2 * self._period_s:
            return
        if age_s > FRESH_SHARE * self._period_s:
            self._probed.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._probed.wait(), self._period_s)
        await asyncio.sleep(2 * POLL_S)  # for the answer to arrive
