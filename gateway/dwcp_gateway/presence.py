"""Whether the gateway is in touch with a working cluster, and which gateways can replace it.

The gateway introduces itself on its connection to each member. The member then says once a second
whether it has a leader, and which equal gateways are connected to it. The gateway believes what f+1
members say. Nothing is signed or enters the log: the connections are authenticated.

The members speak without being asked, because a question would queue behind the gateway's requests
on a slow link, and an overloaded gateway would then seem to be cut off.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from heapq import nlargest
from typing import Final, TypeVar

import msgspec

from dwcp import errors
from dwcp.driver import Driver
from dwcp.wire.hello import GATEWAY_NOTICE_S, GATEWAYS_LISTED_MAX, GatewayNote, GatewayNotice
from dwcp.wire.quorum import agreed_highest, agreed_values, liars
from dwcp.wire.signing import digest
from dwcp_gateway.auth.user_file import UserFile

NO_LEADER: Final = "etcdserver: no leader"
TRY_ANOTHER: Final = "there is no connection available"
"""With this text, etcd's Go client knows that even a write can be repeated on its next endpoint."""
PATIENCE_TICKS: Final = 5
"""etcd ends streams 4 to 5 s after it has last heard from a leader."""
_LOCAL_URL: Final = re.compile(r"//(localhost|127\.[0-9.]+|0\.0\.0\.0|\[::1?\])(:|/|$)")
_HOST_AND_PORT: Final = re.compile(r"([A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+\]):[0-9]{1,5}")

_Answer = TypeVar("_Answer")


class Presence:
    """What the members tell one gateway. Without `run` or `tick`, the cluster is never lost.

    Time counts in ticks of the event loop, so that the gateway's own stall is not an outage.
    """

    def __init__(self, file: UserFile | None = None) -> None:
        self.listed_ticks = 600
        """A gateway that has stopped stays listed for this long. Otherwise a client that reads
        the list in a rolling restart would keep only the gateway that stops next."""
        self.address = ""
        """The URL at which clients reach the gateway, or "" if it isn't known."""
        self.advertises_dialed = False
        self.is_lost = False
        """True if the cluster has no leader, or the gateway cannot reach it."""
        self.on_lost: Callable[[], None] = lambda: None
        """Called when the cluster is lost, and every few seconds while it stays so."""
        self._file = file
        self._tick = self._confirmed_tick = 0
        self._notices: dict[bytes, tuple[int, frozenset[str]]] = {}
        """By member: the tick and the URLs of its last notice that had a leader."""
        self._others: set[str] = set()
        self._seen: dict[str, int] = {}
        """The other gateways, and the tick at which each was last running."""
        self._group = b""
        self._streams: set[asyncio.Timeout] = set()

    async def run(self, driver: Driver, *, needs_certificate: bool = False) -> None:
        """Follow the members' notices, until cancelled. Set `address` first."""
        self._driver = driver
        driver.on_members, driver.on_notice = self.introduce, self._on_notice
        host = socket.gethostname() if _LOCAL_URL.search(self.address) else None
        while True:
            # Only gateways that treat a caller alike may get each other's callers. The hashes in a
            # user file also keep out somebody who has only the key of the gateway's client.
            users = self._file and self._file.accounts().users
            kind = (self.address.partition(":")[0], needs_certificate, host, users)
            if (group := msgspec.msgpack.encode(kind, order="sorted")) != self._group:
                self._group = group
                self._seen = {}
                self._notices = {}
                self.introduce()
            await self.tick()

    async def tick(self) -> None:
        """Wait for a second. The cluster is lost if no leader was confirmed for several."""
        await asyncio.sleep(GATEWAY_NOTICE_S)
        self._tick += 1
        if (self._tick - self._confirmed_tick) % PATIENCE_TICKS == 0:
            self.is_lost = True
            self.on_lost()
            while self._streams:
                self._streams.pop().reschedule(0)

    def confirm(self) -> None:
        """Note that there is a leader, for a server that gets no notices."""
        self._confirmed_tick = self._tick
        self.is_lost = False

    def introduce(self) -> None:
        """Tell the members of this gateway. Each answers with a notice at once."""
        for member in self._driver.record.members if self._group else ():
            # Each member knows the group by another name, so a liar cannot pass the name on.
            group = digest("gateway-group", member.identity, self._group)
            self._driver.tell_members(GatewayNote(group, self.address), only=member.identity)

    def _on_notice(self, member: bytes, notice: GatewayNotice) -> None:
        if not notice.has_leader:
            return
        self._notices[member] = self._tick, notice.urls
        record = self._driver.record
        f = liars(len(record.members), record.trust)
        known = filter(None, (self._notices.get(one.identity) for one in record.members))
        recent = [(tick, urls) for tick, urls in known if self._tick - tick < PATIENCE_TICKS]
        if len(recent) > f:
            self._confirmed_tick = agreed_highest((tick for tick, _ in recent), f, 0)
            self.is_lost = False
            named = (url for _, urls in recent for url in urls if url != self.address)
            self._others = set(agreed_values(named, f))
            self._seen |= dict.fromkeys(self._others, self._tick)
            self._seen = dict(nlargest(GATEWAYS_LISTED_MAX, self._seen.items(), lambda one: one[1]))

    def urls(self, dialed: str) -> list[str]:
        """The gateways for a caller that has dialed this host and port, this one first."""
        url = f"{self.address.partition(':')[0]}://{dialed}"
        if self.advertises_dialed and _HOST_AND_PORT.fullmatch(dialed) and url != self.address:
            return [url]  # it is in another network, where the others' addresses mean nothing
        recent = {url for url, tick in self._seen.items() if self._tick - tick < self.listed_ticks}
        return [self.address, *sorted(self._others | recent)] if self.address else []

    def require_leader(self) -> None:
        """Raise etcd's error if the cluster is lost."""
        if self.is_lost:
            raise errors.NotExecuted(NO_LEADER)

    def divert(self) -> None:
        """Fail a call that would wait for a lost cluster, if its caller can use another gateway."""
        if self.is_lost and self._others:
            raise errors.NotExecuted(TRY_ANOTHER)

    async def while_led(
        self, answers: AsyncGenerator[_Answer, None]
    ) -> AsyncGenerator[_Answer, None]:
        """A stream's answers, which end with etcd's error when the cluster is lost."""
        async with aclosing(answers):
            while (answer := await self._next(answers)) is not None:
                yield answer
                del answer  # or each idle stream would keep its last one

    async def _next(self, answers: AsyncGenerator[_Answer, None]) -> _Answer | None:
        self.require_leader()
        self._streams.add(waiting := asyncio.timeout(None))
        try:
            async with waiting:
                return await anext(answers, None)
        except TimeoutError:
            raise errors.NotExecuted(NO_LEADER) from None
        finally:
            self._streams.discard(waiting)
