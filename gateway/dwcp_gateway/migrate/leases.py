"""Keeps the follower's leases equal to the leader's.

A lease has the same id in both stores. The leader decides when it ends: until then, the follower's
copy is renewed so that it never ends first, since that would delete keys that still exist. When the
roles change, each copy has at least the time that was left, and at most a few seconds more. Only a
lease that is older than the copy may get its full time again, as after an election in etcd.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Final

from dwcp import errors
from dwcp.wire.codes import Code
from dwcp_gateway.migrate.stores import EtcdApi, first, header_of
from dwcp_gateway.proto import rpc_pb2 as pb

ROUND_S: Final = 0.5
"""The interval between checks for new leases."""
CHECK_S_MAX: Final = 15.0
SPARE_S: Final = 1.0
"""The minimum time by which the follower's copy outlives the leader's lease."""
CONCURRENT_CALLS_MAX: Final = 50


@dataclass(slots=True)
class _Copy:
    """The follower's copy of a lease; times are those of the monotonic clock."""

    ttl_s: int
    ends_s: float
    check_s: float
    gone_at: int = 0
    """The leader's revision at which the lease had ended, or 0."""


class LeaseCopier:
    """Copies the leader's leases. `reached` says whether the follower has reached a revision."""

    def __init__(self, leader: EtcdApi, follower: EtcdApi, reached: Callable[[int], bool]) -> None:
        self._leader = leader
        self._follower = follower
        self._reached = reached
        self._copies: dict[int, _Copy] = {}
        self._limit = asyncio.Semaphore(CONCURRENT_CALLS_MAX)

    def __len__(self) -> int:
        return len(self._copies)

    async def run(self) -> None:
        """Follow the leader's leases until cancelled."""
        while True:
            try:
                await self.copy_new()
                now_s = time.monotonic()
                due = [id_ for id_, copy in self._copies.items() if copy.check_s <= now_s]
                await self._each(self._check, due)
            except errors.DWCPError:
                pass  # the follower's changes fail too, and that is reported
            await asyncio.sleep(ROUND_S)

    async def copy_new(self) -> None:
        """Grant all leases that the follower doesn't have yet. Raises errors.DWCPError."""
        listed = await self._leader.call("Lease.LeaseLeases", pb.LeaseLeasesRequest())
        new = [lease.ID for lease in listed.leases if lease.ID not in self._copies]
        await self._each(self.ensure, new)

    async def ensure(self, id_: int) -> int:
        """Grant the lease in the follower if needed. Returns its id, or 0 if it has ended."""
        if id_ == 0 or id_ in self._copies:
            return id_
        lease = await self._time_to_live(self._leader, id_)
        if lease.grantedTTL == 0:  # no such lease; TTL is also 0 in a lease's last second
            return 0
        ttl_s = lease.grantedTTL
        try:
            request = pb.LeaseGrantRequest(ID=id_, TTL=ttl_s)
            await self._follower.call("Lease.LeaseGrant", request)
        except errors.Refused as refused:
            if refused.code != Code.FAILED_PRECONDITION:
                raise
            await self._renew(id_)
        now_s = time.monotonic()
        self._copies[id_] = _Copy(ttl_s, now_s + ttl_s, now_s + min(ttl_s / 4, SPARE_S))
        return id_

    async def _check(self, id_: int) -> None:
        """Renew a copy if the leader's lease was renewed, and end it after the leader's."""
        copy = self._copies[id_]
        if copy.gone_at:
            if self._reached(copy.gone_at):  # its keys are gone: this deletes nothing else
                del self._copies[id_]
                await self._revoke(id_)
            return
        lease = await self._time_to_live(self._leader, id_)
        now_s = time.monotonic()
        if lease.grantedTTL == 0:
            copy.gone_at = (await header_of(self._leader)).revision
            if copy.ends_s - now_s < copy.ttl_s / 2:
                await self._renew(id_)
            return
        if copy.ends_s < now_s + lease.TTL + SPARE_S:
            if not await self._renew(id_):
                del self._copies[id_]
                return
            copy.ends_s = now_s + copy.ttl_s
        copy.check_s = now_s + min(CHECK_S_MAX, copy.ttl_s / 4, (copy.ends_s - now_s) / 2)

    async def _time_to_live(self, store: EtcdApi, id_: int) -> pb.LeaseTimeToLiveResponse:
        request = pb.LeaseTimeToLiveRequest(ID=id_)
        lease: pb.LeaseTimeToLiveResponse = await store.call("Lease.LeaseTimeToLive", request)
        return lease

    async def _renew(self, id_: int) -> bool:
        """False if the lease doesn't exist in the follower."""
        request = pb.LeaseKeepAliveRequest(ID=id_)
        answer = await first(self._follower, "Lease.LeaseKeepAlive", request)
        return bool(answer.TTL > 0)

    async def _revoke(self, id_: int) -> None:
        try:
            await self._follower.call("Lease.LeaseRevoke", pb.LeaseRevokeRequest(ID=id_))
        except errors.Refused as refused:
            if refused.code != Code.NOT_FOUND:
                raise

    async def _each(self, work: Callable[[int], Awaitable[object]], ids: Iterable[int]) -> None:
        async def limited(id_: int) -> None:
            async with self._limit:
                await work(id_)

        await asyncio.gather(*(limited(id_) for id_ in ids))
