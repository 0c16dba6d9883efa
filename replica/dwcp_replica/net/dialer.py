"""The sending side: keeps a connection to each peer, and reconnects after failures."""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
import time
from collections.abc import Collection, Coroutine, Iterable, Sequence
from typing import Any, Final, Protocol

import aiohttp
import msgspec
from aiohttp import ClientWebSocketResponse, WSMsgType

from dwcp._net.http import Connector, open_session
from dwcp.wire.members.peer import MAX_FRAME_BYTES, PeerMessage, encode_message
from dwcp.wire.records import Member
from dwcp_replica.consensus.modes.meter import TcpSample
from dwcp_replica.frames import HELLO_BYTES_MAX, encode_frames
from dwcp_replica.net.counters import PeerCounters
from dwcp_replica.net.hello import HELLO_TIMEOUT_S, PEER_PATH, answer, is_from
from dwcp_replica.net.queue import FrameQueue
from dwcp_replica.net.roster import Roster
from dwcp_replica.net.tcp_info import HasOptions, sample
from dwcp_replica.net.tls import client_context

QUEUE_FRAMES_MAX: Final = 4096
QUEUE_BYTES_MAX: Final = 2 * MAX_FRAME_BYTES
BACKOFF_FIRST_S: Final = 0.05
BACKOFF_LAST_S: Final = 2.0
HEARTBEAT_S: Final = 5.0
FRESH_S: Final = 5.0
"""A connection older than this may use a member's outdated address."""
_CLOSE_TIMEOUT_S: Final = 0.5

_log = logging.getLogger(__name__)


class LowPriorityFrames(Protocol):
    """Low-priority frames, sent only when the engine has none. They never delay the engine."""

    def connected(self, number: int) -> None:
        """A connection to this peer was established."""
        ...

    def lost(self, number: int) -> None:
        """The connection to this peer was lost."""
        ...

    def next_frame(self, number: int) -> bytes | None:
        """The next frame for this peer; None until `PeerDialer.wake`."""
        ...


class _NoFrames:
    """For a dialer without low-priority frames."""

    def connected(self, number: int) -> None:
        """See LowPriorityFrames."""

    def lost(self, number: int) -> None:
        """See LowPriorityFrames."""

    def next_frame(self, number: int) -> bytes | None:  # noqa: ARG002
        """See LowPriorityFrames."""
        return None


class _PeerSocket(ClientWebSocketResponse):
    """A WebSocket that lets frames be written without its own writer."""

    @property
    def transport(self) -> asyncio.Transport | None:
        """The underlying transport; None once it is closed."""
        return None if self._response.connection is None else self._response.connection.transport


class PeerLink:
    """The connection to one peer: dials, authenticates, sends frames, and redials.

    Frames are written at once while the peer takes them. Otherwise they wait in a queue.
    """

    def __init__(
        self,
        roster: Roster,
        peer: Member,
        counters: PeerCounters,
        low_priority: LowPriorityFrames,
        number: int,
    ) -> None:
        self._low_priority = low_priority
        self._number = number
        self._roster = roster
        self._peer = peer
        self._counters = counters
        self._context: ssl.SSLContext = client_context()
        self._queue = FrameQueue(QUEUE_FRAMES_MAX, QUEUE_BYTES_MAX)
        self._last_reason = ""
        self._redial = asyncio.Event()
        self._connected_s = 0.0
        self._socket: HasOptions | None = None
        self._transport: asyncio.Transport | None = None
        self.connected = False

    def send(self, frames: Sequence[bytes]) -> None:
        """Send frames in one write, or queue them. A full queue drops its oldest frames."""
        transport = self._transport
        if transport is not None and not (
            self._queue or transport.get_write_buffer_size() or transport.is_closing()
        ):
            transport.write(encode_frames(frames, masked=True))
        elif dropped := sum(map(self._queue.put, frames)):
            self._counters.frames_dropped(dropped)

    @property
    def name(self) -> str:
        """The peer's name."""
        return self._peer.name

    def renumber(self, number: int) -> None:
        """Follow a change of the peer's key, which gives it a new number."""
        if number != self._number:
            if self.connected:
                self._low_priority.lost(self._number)
                self._low_priority.connected(number)
            self._number = number

    def wake(self) -> None:
        """Signal that a low-priority frame is ready."""
        self._queue.wake()

    def sample(self) -> TcpSample | None:
        """The kernel's statistics of the connection; None while disconnected."""
        return None if self._socket is None else sample(self._socket)

    def peer_is_up(self) -> None:
        """The member has connected to us, perhaps from a new address. Redial immediately.

        Keep a connection that is newer than the member's own. Otherwise two members would make each
        other redial forever.
        """
        if not self.connected or time.monotonic() - self._connected_s > FRESH_S:
            self.redial()

    def redial(self) -> None:
        """Drop the connection, if there is one, and redial immediately."""
        self._redial.set()

    async def run(self) -> None:
        """Keep the connection up, until cancelled. Waits 50 ms to 2 s, jittered, between tries."""
        backoff_s = BACKOFF_FIRST_S
        while True:
            began_s = time.monotonic()
            try:
                reason = await self._unless_redialed(self._connect_once()) or "redialed"
            except Exception:  # noqa: BLE001 - one broken connection must not stop the others
                _log.exception("connection-failure", extra={"peer": self._peer.name})
                reason = "failure"
            self._counters.dial_failed(reason)
            self._report(reason)
            self.connected = False
            if time.monotonic() - began_s > BACKOFF_LAST_S or self._redial.is_set():
                backoff_s = BACKOFF_FIRST_S
            self._redial.clear()
            pause_s = backoff_s * random.uniform(0.5, 1.0)  # noqa: S311 jitter, no secret
            await self._unless_redialed(asyncio.sleep(pause_s, "paused"))
            backoff_s = min(backoff_s * 2, BACKOFF_LAST_S)

    async def _unless_redialed(self, work: Coroutine[Any, Any, str]) -> str | None:
        """The result of `work`; None if it was cancelled because the member has reconnected."""
        task = asyncio.create_task(work)
        redial = asyncio.create_task(self._redial.wait())
        try:
            await asyncio.wait((task, redial), return_when=asyncio.FIRST_COMPLETED)
        finally:
            redial.cancel()
            task.cancel()
            await asyncio.wait((task, redial))
        return None if task.cancelled() else task.result()

    def _report(self, reason: str) -> None:
        fields = {"peer": self._peer.name, "reason": reason}
        if self.connected:
            _log.info("peer-lost", extra=fields)
        elif reason != self._last_reason:
            _log.warning("peer-not-reached", extra=fields)
        self._last_reason = reason

    async def _connect_once(self) -> str:
        """Dial and serve one connection; return why it ended, as a reason code."""
        # The certificate from the epoch record is the only proof that we reach this member, and not
        # someone who has taken its address.
        connector = Connector(ssl=aiohttp.Fingerprint(self._peer.certificate), force_close=True)
        try:
            async with open_session(connector=connector, ws_response_class=_PeerSocket) as session:
                async with asyncio.timeout(HELLO_TIMEOUT_S):
                    ws = await session.ws_connect(
                        f"wss://{self._peer.peer}{PEER_PATH}",
                        ssl=self._context,
                        heartbeat=HEARTBEAT_S,
                        timeout=aiohttp.ClientWSTimeout(ws_close=_CLOSE_TIMEOUT_S),
                        max_msg_size=HELLO_BYTES_MAX,
                    )
                    if reason := await self._authenticate(ws):
                        await ws.close()
                        return reason
                return await self._serve(ws)
        except aiohttp.ServerFingerprintMismatch:
            return "fingerprint"
        except aiohttp.WSServerHandshakeError:
            return "handshake"
        except (aiohttp.ClientError, OSError):
            return "unreachable"

    async def _authenticate(self, ws: ClientWebSocketResponse) -> str | None:
        challenge = await ws.receive()
        if challenge.type is not WSMsgType.BINARY:
            return "hello-missing"
        try:
            # A site can list the address and certificate of another site's member. A second hello
            # there would replace our real connection.
            if not is_from(self._roster.members[self._number].identity, challenge.data):
                return "another-member"
            hello = answer(self._roster.local, self._peer.certificate, challenge.data)
            await ws.send_bytes(hello)
        except (msgspec.DecodeError, RecursionError):
            return "hello-malformed"
        return None

    async def _serve(self, ws: ClientWebSocketResponse) -> str:
        self.connected = True
        self._connected_s = time.monotonic()
        self._socket = ws.get_extra_info("socket")
        self._transport = ws.transport if isinstance(ws, _PeerSocket) else None
        self._low_priority.connected(self._number)
        _log.info("peer-connected", extra={"peer": self._peer.name})
        tasks = (asyncio.create_task(self._write(ws)), asyncio.create_task(self._watch(ws)))
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            self._transport = None
            self._low_priority.lost(self._number)
            await ws.close()
        return next(iter(done)).result()

    async def _write(self, ws: ClientWebSocketResponse) -> str:
        try:
            while True:
                await ws.send_bytes(await self._queue.get(self._low_priority_frame))
        except (aiohttp.ClientError, OSError):
            return "closed"

    def _low_priority_frame(self) -> bytes | None:
        return self._low_priority.next_frame(self._number)

    async def _watch(self, ws: ClientWebSocketResponse) -> str:
        """Answer pings until the server closes. The server sends no messages on this connection."""
        await ws.receive()
        return "refused" if ws.close_code == aiohttp.WSCloseCode.POLICY_VIOLATION else "closed"


class PeerDialer:
    """The outgoing links to the peers in the roster.

    A link is identified by name, address and certificate. A peer that rotates its key keeps them,
    so its link has two numbers for a while.
    """

    def __init__(
        self, roster: Roster, counters: PeerCounters, low_priority: LowPriorityFrames | None = None
    ) -> None:
        self._roster = roster
        self._counters = counters
        self._low_priority = low_priority or _NoFrames()
        self._links: dict[tuple[str, str, bytes], PeerLink] = {}
        self._numbers: dict[int, PeerLink] = {}
        self._tasks: dict[tuple[str, str, bytes], asyncio.Task[None]] = {}
        self._group: asyncio.TaskGroup | None = None
        self.follow(())

    def follow(self, inbound: Iterable[int]) -> None:
        """Dial exactly the peers that the roster lists. `inbound` are those connected to us."""
        members = self._roster.members
        own = self._roster.local.certificate
        dialed = {n: members[n] for n in self._roster.dialed(frozenset(inbound))}
        endpoints = {
            n: (m.name, m.peer, m.certificate) for n, m in dialed.items() if m.certificate != own
        }
        for number, endpoint in endpoints.items():
            if endpoint not in self._links:
                self._links[endpoint] = PeerLink(
                    self._roster, members[number], self._counters, self._low_priority, number
                )
            self._links[endpoint].renumber(number)
        for endpoint in self._links.keys() - endpoints.values():
            del self._links[endpoint]
            if (task := self._tasks.pop(endpoint, None)) is not None:
                task.cancel()
        self._numbers = {number: self._links[endpoint] for number, endpoint in endpoints.items()}
        self._start()

    def _start(self) -> None:
        if self._group is None:
            return
        for endpoint, link in self._links.items():
            if endpoint not in self._tasks:
                self._tasks[endpoint] = self._group.create_task(link.run())

    def redial(self) -> None:
        """Reconnect to all peers, because our key has changed."""
        for link in self._links.values():
            link.redial()

    def send(self, to: int | None, message: PeerMessage) -> None:
        """Queue a message for one peer, or with None for all dialed peers."""
        self.send_all([(to, message)])

    def send_all(self, messages: Sequence[tuple[int | None, PeerMessage]]) -> None:
        """Send messages. Each is encoded once, and all for one peer leave in one write."""
        encoded: dict[int, bytes] = {}
        outgoing: dict[PeerLink, list[bytes]] = {}
        for to, message in messages:
            frame = encoded.get(id(message))
            if frame is None:
                frame = encoded[id(message)] = encode_message(message)
            for link in self._links_to(to, frame):
                outgoing.setdefault(link, []).append(frame)
        for link, frames in outgoing.items():
            link.send(frames)

    def _links_to(self, to: int | None, frame: bytes) -> Collection[PeerLink]:
        """The links for a frame. A frame that cannot be sent gets none, and is counted."""
        if len(frame) > MAX_FRAME_BYTES:
            _log.error("frame-too-large", extra={"bytes": len(frame)})
        elif to is None:
            return self._links.values()
        elif (link := self._numbers.get(to)) is not None:
            return (link,)
        self._counters.frames_dropped(1)  # too large, or not dialed any more
        return ()

    def send_frame(self, to: int, frame: bytes) -> None:
        """Send a frame to one peer."""
        if (link := self._numbers.get(to)) is not None:
            link.send((frame,))

    def sample(self, number: int) -> TcpSample | None:
        """The kernel's statistics of our connection to this peer."""
        link = self._numbers.get(number)
        return None if link is None else link.sample()

    def wake(self, number: int) -> None:
        """Signal that a low-priority frame is ready for this peer."""
        if (link := self._numbers.get(number)) is not None:
            link.wake()

    def peer_is_up(self, number: int) -> None:
        """The peer is up. Redial immediately instead of waiting on an old address."""
        if (link := self._numbers.get(number)) is not None:
            link.peer_is_up()

    def connected(self, number: int) -> bool:
        """True while our connection to this peer is open."""
        link = self._numbers.get(number)
        return link is not None and link.connected

    @property
    def outbound(self) -> frozenset[int]:
        """The peers to which our connection is open."""
        return frozenset(number for number, link in self._numbers.items() if link.connected)

    async def run(self) -> None:
        """Keep all connections up, until cancelled."""
        try:
            async with asyncio.TaskGroup() as group:
                self._group = group
                self._start()
                group.create_task(asyncio.Event().wait())  # even if there are no peers to dial
        finally:
            self._group = None
