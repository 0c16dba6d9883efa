"""Shares a member's time equally between the sites whose clients are active.

Turns in a queue are not enough: one request can cost a thousand times as much as another. So the
member measures what each site's clients cost it, and stops reading their connections while the site
is over its share. That happens before a request is timed, so no leader is blamed for the wait.

A paused site loses time even if nobody else needs it. Without sites, clients therefore only take
turns: one probe in each second would otherwise halve the speed of a busy gateway.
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
"""Clients give up a connection that is silent for much longer."""
COST_S_MAX: Final = 0.25
"""If one piece of work takes longer, the process was probably stalled."""
FRAME_S, BYTE_S = 0.0001, 2e-8
"""About the work that is not measured: to decrypt, order, store and answer a request."""
FORWARD_PAUSE_MS: Final = 800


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
        if (site := self._site(client)) is not None:
            self._time.charge(site, min(cost_s, COST_S_MAX), self._clock() * 1000)

    def pause_s(self, client: bytes) -> float:
        """The seconds until this client's site is within its share again; usually 0."""
        return self._time.wait_ms(self._site(client), self._clock() * 1000) / 1000

    def in_turn(
        self, client: bytes, take: Callable[[bytes], None], frame: bytes
    ) -> Awaitable[None] | None:
        """Call `take` with a client's frame: now, or in the awaitable that this returns."""
        if (site := self._site(client)) is None:
            take(frame)
        elif self._lines[site].locked() or self.pause_s(client):
            return self._take_later(self._lines[site], client, take, frame)
        else:
            self._take(client, take, frame)
        return None

    def filtered(self, member: bytes, message: Forward) -> Forward:
        """Drop what a member forwards for its own site, while that is far over its share.

        What other members forward must stay, because enough of them can replace the leader.
        """
        site = shares_of(self._record()).members.get(member)
        if self._time.wait_ms(site, self._clock() * 1000) < FORWARD_PAUSE_MS:
            return message
        kept = [
            (at, one) for at, one in enumerate(message.envelopes) if self._site(one.client) != site
        ]
        return Forward(tuple(one for _, one in kept), sum(at < message.overdue for at, _ in kept))

    def _site(self, client: bytes) -> Owner | None:
        return shares_of(self._record()).owners.get(client)

    async def _take_later(
        self, line: asyncio.Lock, client: bytes, take: Callable[[bytes], None], frame: bytes
    ) -> None:
        # One after the other, or a site would gain a request for each of its connections.
        async with line:
            while pause_s := self.pause_s(client):  # noqa: ASYNC110 - it waits for a time
                await asyncio.sleep(max(pause_s, 0.001))
            self._take(client, take, frame)

    def _take(self, client: bytes, take: Callable[[bytes], None], frame: bytes) -> None:
        began_s = self._clock()
        take(frame)
        self.charge(client, self._clock() - began_s + FRAME_S + len(frame) * BYTE_S)
