"""Shares a member's time equally between the sites whose clients are active.

A *site* is one of several parties that run a cluster together without trusting each other. Each has
its own members and clients, and must not be able to slow down the clients of the other sites.

Taking turns in a queue is not enough, because one request can cost a thousand times as much as
another. So the member measures the time that it spends on each site's clients, and stops reading
their connections while the site is over its share. Members time requests to detect a slow leader,
but only after reading them, so the leader is not blamed for this pause.

A site is paused even if the other active sites do not use their shares. So clusters without
sites do not use this for their clients: one probe a second would halve the speed of a busy gateway.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Final

from dwcp.limits import Allowance, Owner
from dwcp.wire.records import EpochRecord
from dwcp_replica.consensus.log.shares import shares_of
from dwcp_runtime.wire.peer import Forward

ACTIVE_MS: Final = 1000
"""A site counts as active for this long after it has used up its time."""
BURST_S: Final = 0.2
"""How far a site may be ahead of its share."""
PAUSE_MS_MAX: Final = 10_000
"""The longest pause. Clients give up a connection that is silent for much longer."""
COST_S_MAX: Final = 0.25
"""The highest charge for one piece of work. A longer time probably means a stalled process."""
FRAME_S: Final = 0.0001
BYTE_S: Final = 2e-8
"""Estimates of the work that is not measured: decrypting, ordering, storing and answering."""
FORWARD_PAUSE_MS: Final = 800
"""A site that would have to pause this long is far over its share (see `filtered`)."""


class SiteTime:
    """The time that each site has used. Without sites, it limits nothing."""

    def __init__(
        self, record: Callable[[], EpochRecord], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._record = record
        self._clock = clock
        self._time: Allowance[Owner | None] = Allowance(
            1, BURST_S, is_shared=True, wait_ms_max=PAUSE_MS_MAX, idle_ms=ACTIVE_MS
        )
        self._lines: defaultdict[Owner, asyncio.Lock] = defaultdict(asyncio.Lock)

    def charge(self, client: bytes, cost_s: float) -> None:
        """Count time that was spent on this client."""
        site = self._site(client)
        if site is not None:
            self._time.charge(site, min(cost_s, COST_S_MAX), self._clock() * 1000)

    def pause_s(self, client: bytes) -> float:
        """The seconds until this client's site is within its share again; usually 0."""
        return self._time.wait_ms(self._site(client), self._clock() * 1000) / 1000

    def in_turn(
        self, client: bytes, take: Callable[[bytes], None], frame: bytes
    ) -> Awaitable[None] | None:
        """Call `take` with a client's frame. If the site must wait, return an awaitable for it."""
        site = self._site(client)
        if site is None:
            take(frame)
        elif self._lines[site].locked() or self.pause_s(client):
            return self._take_later(self._lines[site], client, take, frame)
        else:
            self._take(client, take, frame)
        return None

    def filtered(self, member: bytes, message: Forward) -> Forward:
        """Drop the requests that a member forwards for its own site, if it is far over its share.

        Requests that it forwards for other sites are kept. If the leader ignored those, enough
        members could complain to replace it.
        """
        site = shares_of(self._record()).members.get(member)
        if self._time.wait_ms(site, self._clock() * 1000) < FORWARD_PAUSE_MS:
            return message
        kept = []
        overdue = 0
        for position, envelope in enumerate(message.envelopes):
            if self._site(envelope.client) != site:
                kept.append(envelope)
                if position < message.overdue:  # the overdue requests come first
                    overdue += 1
        return Forward(tuple(kept), overdue)

    def _site(self, client: bytes) -> Owner | None:
        return shares_of(self._record()).owners.get(client)

    async def _take_later(
        self, line: asyncio.Lock, client: bytes, take: Callable[[bytes], None], frame: bytes
    ) -> None:
        # Without the lock, all connections of a site would pass at once when its pause ends.
        async with line:
            while pause_s := self.pause_s(client):  # noqa: ASYNC110 - it waits for a time
                await asyncio.sleep(max(pause_s, 0.001))
            self._take(client, take, frame)

    def _take(self, client: bytes, take: Callable[[bytes], None], frame: bytes) -> None:
        began_s = self._clock()
        take(frame)
        self.charge(client, self._clock() - began_s + FRAME_S + len(frame) * BYTE_S)
