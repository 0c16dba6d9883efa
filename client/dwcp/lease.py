"""A lease that is renewed while a block of code runs."""

from __future__ import annotations

import asyncio
import logging
import math
from types import TracebackType
from typing import Final, Protocol, Self

from dwcp import errors
from dwcp.results import Header, LeaseResult
from dwcp.wire.codes import Code

RENEWALS_PER_TTL: Final = 3
SAFE_SHARE: Final = 0.9
"""The part of the time to live that a holder relies on. The rest allows for late timers."""
REVOKE_S_MAX: Final = 10
RETRY_S: Final = 0.1

_log = logging.getLogger("dwcp")


class _LeaseCalls(Protocol):
    """The calls of a client that this module needs."""

    async def lease_grant(self, ttl_s: int) -> LeaseResult:
        """Create a lease."""
        ...

    async def lease_keep_alive(self, lease_id: int, *, timeout_ms: int) -> LeaseResult:
        """Renew a lease."""
        ...

    async def lease_revoke(self, lease_id: int, *, timeout_ms: int) -> Header:
        """End a lease and delete its keys."""
        ...


class LostSignal(asyncio.Event):
    """An event with a deadline. `is_set` reads the clock, because a blocked loop runs no timers."""

    _deadline: tuple[asyncio.AbstractEventLoop, asyncio.TimerHandle] | None = None

    def is_set(self) -> bool:
        """True if it was set, or its deadline has passed."""
        if self._deadline is not None and self._deadline[0].time() >= self._deadline[1].when():
            return True
        return super().is_set()

    def set_at(self, when_s: float | None) -> None:
        """Move the deadline to this time of the loop's clock. None removes it."""
        if self.is_set():
            self.set()
        if self._deadline is not None:
            self._deadline[1].cancel()
        loop = asyncio.get_running_loop()
        self._deadline = None if when_s is None else (loop, loop.call_at(when_s, self.set))


class LeaseKeeper:
    """Renews a lease, and sets `lost` as soon as it has ended or may be about to.

    Members start a lease's timer after the client has sent the renewal. So the lease lasts at least
    one time to live from then, which the client can measure without hearing from anybody.
    """

    def __init__(self, calls: _LeaseCalls, ttl_s: int, lost: LostSignal) -> None:
        self.id = 0
        self.ttl_s = ttl_s
        self._calls = calls
        self._lost = lost
        self._loop = asyncio.get_running_loop()
        self._renewed_s = -math.inf
        self._task: asyncio.Task[None] | None = None

    @property
    def is_fresh(self) -> bool:
        """True if the lease is certain to last long enough for another renewal."""
        return self._loop.time() < self._renewed_s + self.ttl_s * (1 - 1 / RENEWALS_PER_TTL)

    async def start(self) -> None:
        """Grant a new lease, and renew it until `stop`."""
        sent_s = self._loop.time()
        granted = await self._calls.lease_grant(self.ttl_s)
        self.id, self.ttl_s = granted.id, granted.ttl_s
        self._extend(sent_s)
        self._task = asyncio.create_task(self._keep_alive(), name=f"dwcp-lease-{self.id}")

    async def stop(self) -> None:
        """Revoke the lease, if there is one, even if the caller is cancelled meanwhile."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            self._lost.set_at(None)
            await asyncio.shield(self._revoke(self.id))

    async def renew(self) -> bool:
        """Try to renew the lease now. Returns False if it has ended."""
        sent_s = self._loop.time()
        try:
            renewed = await self._calls.lease_keep_alive(self.id, timeout_ms=self.ttl_s * 1000)
        except errors.DWCPError as failed:
            _log.warning("lease %d was not renewed, trying again: %s", self.id, failed)
            await asyncio.sleep(RETRY_S)
            return True
        if not renewed.ttl_s:
            _log.warning("lease %d has ended", self.id)
            self._lost.set()
        elif sent_s > self._renewed_s:
            self._extend(sent_s)
        return bool(renewed.ttl_s)

    def _extend(self, sent_s: float) -> None:
        self._renewed_s = sent_s
        self._lost.set_at(sent_s + self.ttl_s * SAFE_SHARE)

    async def _keep_alive(self) -> None:
        # This goes on after `lost`: an outage of the cluster does not end a lease.
        sent_s = self._renewed_s
        while True:
            await asyncio.sleep(sent_s + self.ttl_s / RENEWALS_PER_TTL - self._loop.time())
            sent_s = self._loop.time()
            if not await self.renew():
                return

    async def _revoke(self, lease_id: int) -> None:
        try:
            timeout_ms = min(self.ttl_s, REVOKE_S_MAX) * 1000
            await self._calls.lease_revoke(lease_id, timeout_ms=timeout_ms)
        except errors.DWCPError as failed:
            if not (isinstance(failed, errors.Refused) and failed.code == Code.NOT_FOUND):
                _log.warning("lease %d was not revoked and will expire: %s", lease_id, failed)


class Lease:
    """A lease that lives as long as an `async with` block. Get one from `Client.lease`.

    It is renewed three times per time to live. A failed renewal is logged and retried. If the
    revocation at the end fails, that is logged, too, and the lease expires by itself.

    Attributes:
        id: The lease's ID, for `put`. It is 0 before the block begins.
        ttl_s: The granted time to live, in seconds.
        lost: An `asyncio.Event` that is set when a renewal finds that the lease has ended. If
            no renewal succeeds, it is set before the lease can have expired. Renewals continue.

    Example:
        >>> async with client.lease(10) as lease:
        ...     await client.put("workers/me", "here", lease=lease.id)
        ...     print(lease.ttl_s, lease.lost.is_set())
        10 False
    """

    def __init__(self, calls: _LeaseCalls, ttl_s: int) -> None:
        self.id = 0
        self.ttl_s = ttl_s
        self.lost = LostSignal()
        self._calls = calls
        self._keeper: LeaseKeeper

    async def __aenter__(self) -> Self:
        self._keeper = LeaseKeeper(self._calls, self.ttl_s, self.lost)
        await self._keeper.start()
        self.id, self.ttl_s = self._keeper.id, self._keeper.ttl_s
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self._keeper.stop()
