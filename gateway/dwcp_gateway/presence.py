"""Tracks whether the gateway can reach a working cluster, and which gateways can replace it.

The gateway introduces itself to each member of the cluster, and names its *group*. Gateways are in
the same group if they treat callers alike. Each member then sends a *notice* once a second, which
says whether it has a leader, and which gateways of that group are connected to it.

Up to f members may lie, so the gateway believes only what f+1 of them say. If they confirm no
leader for several seconds, the cluster counts as *lost*, and callers are sent to other gateways.
Notices need no signatures, because the connections are authenticated.

The gateway does not poll. On a slow link, a poll would queue behind its other requests, and an
overloaded gateway would then seem to be cut off.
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
    """One gateway's view of the cluster and of the other gateways. `run` keeps it up to date.

    Time is counted in calls of `tick`, so that a stall of the gateway does not look like an outage.
    """

    def __init__(self, file: UserFile | None = None) -> None:
        self.listed_ticks = 600
        """A gateway that has stopped stays listed for this long. Otherwise a client that reads
        the list in a rolling restart would keep only the gateway that stops next."""
        self.address = ""
        """The URL at which clients reach the gateway, or "" if it isn't known."""
        self.advertises_dialed = False
        """True if a caller is told the address that it has dialed, instead of `address`."""
        self.is_lost = False
        """True if the cluster has no leader, or the gateway cannot reach it."""
        self.on_lost: Callable[[], None] = lambda: None
        """Called when the cluster is lost, and every few seconds while it stays so."""
        self._file = file
        self._tick = 0
        self._confirmed_tick = 0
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
        driver.on_members = self.introduce
        driver.on_notice = self._on_notice
        # A loopback address is useful only to the callers of gateways on the same host.
        host = socket.gethostname() if _LOCAL_URL.search(self.address) else None
        while True:
            # The group includes the user file's password hashes. So an attacker who has only the
            # key of the gateway's client cannot join the group and attract its callers.
            users = None if self._file is None else self._file.accounts().users
            scheme, _, _ = self.address.partition(":")
            traits = (scheme, needs_certificate, host, users)
            group = msgspec.msgpack.encode(traits, order="sorted")
            if group != self._group:
                self._group = group
                self._seen = {}
                self._notices = {}
                self.introduce()
            await self.tick()

    async def tick(self) -> None:
        """Wait a second. Mark the cluster as lost after PATIENCE_TICKS without a leader."""
        await asyncio.sleep(GATEWAY_NOTICE_S)
        self._tick += 1
        if (self._tick - self._confirmed_tick) % PATIENCE_TICKS == 0:
            self.is_lost = True
            self.on_lost()
            while self._streams:
                timeout = self._streams.pop()
                timeout.reschedule(0)  # ends the stream that waits in `_next`

    def confirm(self) -> None:
        """Record that there is a leader. A server that gets no notices calls this itself."""
        self._confirmed_tick = self._tick
        self.is_lost = False

    def introduce(self) -> None:
        """Tell the members of this gateway. Each answers with a notice at once."""
        if not self._group:
            return
        for member in self._driver.record.members:
            # Each member gets a different hash, so a liar cannot use its own to join at the others.
            group = digest("gateway-group", member.identity, self._group)
            self._driver.tell_members(GatewayNote(group, self.address), only=member.identity)

    def _on_notice(self, member: bytes, notice: GatewayNotice) -> None:
        if not notice.has_leader:
            return
        self._notices[member] = self._tick, notice.urls
        record = self._driver.record
        f = liars(len(record.members), record.trust)
        known = filter(None, (self._notices.get(sender.identity) for sender in record.members))
        recent = [(tick, urls) for tick, urls in known if self._tick - tick < PATIENCE_TICKS]
        if len(recent) > f:
            self._confirmed_tick = agreed_highest((tick for tick, _ in recent), f, 0)
            self.is_lost = False
            named = (url for _, urls in recent for url in urls if url != self.address)
            self._others = set(agreed_values(named, f))
            self._seen |= dict.fromkeys(self._others, self._tick)
            latest = nlargest(GATEWAYS_LISTED_MAX, self._seen, key=lambda url: self._seen[url])
            self._seen = {url: self._seen[url] for url in latest}

    def urls(self, dialed: str) -> list[str]:
        """The URLs to advertise to a caller that has dialed this HOST:PORT. Our own comes first."""
        scheme, _, _ = self.address.partition(":")
        url = f"{scheme}://{dialed}"
        if self.advertises_dialed and _HOST_AND_PORT.fullmatch(dialed) and url != self.address:
            return [url]  # the caller is in another network, and cannot use the other addresses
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
                del answer  # an idle stream must not keep its last answer in memory

    async def _next(self, answers: AsyncGenerator[_Answer, None]) -> _Answer | None:
        self.require_leader()
        waiting = asyncio.timeout(None)
        self._streams.add(waiting)
        try:
            async with waiting:
                return await anext(answers, None)
        except TimeoutError:
            raise errors.NotExecuted(NO_LEADER) from None
        finally:
            self._streams.discard(waiting)
