"""Shares a member's time equally between the sites whose clients are active.

Turns in a queue are not enough: one request can cost a thousand times as much as another. So the
member measures what each site's clients cost it, and stops reading their connections while the site
is over its share. That happens before a request is timed, so no leader is blamed for the wait.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Final

from dwcp.wire.members.peer import Forward
from dwcp.wire.records import EpochRecord
from dwcp_replica.consensus.log.shares import shares_of

ACTIVE_S: Final = 1.0
"""A site counts as active for this long after it has used up its time."""
BURST_S: Final = 0.2
"""How far a site may be ahead of its share."""
PAUSE_S_MAX: Final = 10.0
"""Clients give up a connection that is silent for much longer."""
COST_S_MAX: Final = 0.25
"""If one piece of work takes longer, the process was probably stalled."""
FRAME_S, BYTE_S = 0.0001, 2e-8
"""About the work that is not measured: to decrypt, order, store and answer a request."""
FORWARD_PAUSE_S: Final = 1.0


class SiteTime:
    """The time that each site has used. Without sites, it limits nothing."""

    def __init__(
        self, record: Callable[[], EpochRecord], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._record = record
        self._clock = clock
        self._due_s: dict[bytes, float] = {}
        """When each active site will have earned the time that it has used."""
        self._lines: defaultdict[bytes, asyncio.Lock] = defaultdict(asyncio.Lock)

    def charge(self, client: bytes, cost_s: float) -> None:
        """Count time that was spent on this client."""
        if (site := self._site(client)) is None:
            return
        now_s = self._clock()
        due_s = max(self._due_s.pop(site, now_s), now_s)
        others = self._due_s = {s: at for s, at in self._due_s.items() if at > now_s - ACTIVE_S}
        if others:
            due_s += min(cost_s, COST_S_MAX) * (len(others) + 1)
        self._due_s[site] = min(due_s, now_s + PAUSE_S_MAX)

    def pause_s(self, client: bytes) -> float:
        """The seconds until this client's site is within its share again; usually 0."""
        due_s = self._due_s.get(self._site(client) or b"")
        return 0.0 if due_s is None else max(0.0, due_s - BURST_S - self._clock())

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
        site = shares_of(self._record()).members.get(member, b"")
        if self._due_s.get(site, 0.0) - self._clock() < FORWARD_PAUSE_S:
            return message
        kept = [
            (at, one) for at, one in enumerate(message.envelopes) if self._site(one.client) != site
        ]
        return Forward(tuple(one for _, one in kept), sum(at < message.overdue for at, _ in kept))

    def _site(self, client: bytes) -> bytes | None:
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
