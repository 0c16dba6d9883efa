"""A WebSocket to one replica, with handshake, keep-alive and reconnection.

The replica speaks first (a nonce); the client signs the nonce and the replica's public key with
its own. After that, envelopes go out and replies come in, as binary MessagePack frames.
This module only decodes frames and passes them on. After an invalid frame, it closes the connection
and counts the reason.
"""

from __future__ import annotations

import asyncio
import random
import ssl
from collections import Counter
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

import msgspec

from dwcp._net.websocket import Disconnected, ProtocolFault, WebSocket, WrongCertificate
from dwcp._session.reply_checker import ReplicaMessage
from dwcp.wire.decoders import MAX_FRAME_BYTES, decoder_of
from dwcp.wire.hello import ClientHello, EpochNotice, ServerHello
from dwcp.wire.shared_replies import SharedReplies
from dwcp.wire.watch import Page

RECONNECT_MS_MIN: Final = 50
RECONNECT_MS_MAX: Final = 5000
GREETING_MS_MAX: Final = 10_000
REFUSALS: Final = ("hello-unknown-client", "revoked")
"""The close reasons that a replica sends to an unknown or revoked client."""

_random: Final = random.SystemRandom()


_decode_hello: Callable[[bytes], ServerHello] = decoder_of(ServerHello)
Incoming = ReplicaMessage | SharedReplies | Page | EpochNotice
"""What a replica sends over a connection."""
_decode_message: Callable[[bytes], Any] = decoder_of(Incoming)
MessageT = TypeVar("MessageT")
"""The type of the messages that replicas send over a connection."""


class AnotherMember(ProtocolFault):
    """The replica's key differs from the one in its record."""

    def __init__(self) -> None:
        super().__init__("another-member")


class Connection(Generic[MessageT]):
    """Keeps a connection to one replica open. While it is down, `problem` says why.

    `on_refusal` is called if the replica does not know this client's key, or if its own key differs
    from its record. Either side may then know a later epoch.

    Over HTTPS, the replica's certificate must be signed by `authority`, or else have the SHA-256
    `certificate`.
    """

    def __init__(
        self,
        *,
        member: int,
        identity: bytes,
        url: str,
        certificate: bytes,
        authority: ssl.SSLContext | None = None,
        answer: Callable[[ServerHello], ClientHello],
        on_change: Callable[[int, bool], None],
        on_message: Callable[[int, MessageT], None],
        on_refusal: Callable[[], None] = lambda: None,
        path: str = "/dwcp/v1/connect",
        decode: Callable[[bytes], MessageT] | None = None,
    ) -> None:
        self.member = member
        self.up = False
        self.traces = False
        self.epoch = self.stamp_ms = 0
        """The epoch and the agreed time that the replica named when it greeted this client."""
        self.problem = "not tried yet"
        self.faults: Counter[str] = Counter()
        self._identity = identity
        self.url = url
        """The member's base URL. A new one is used for the next attempt."""
        self._path = path
        self._certificate, self._authority = certificate, authority
        self._answer = answer
        self._on_change = on_change
        self._on_message = on_message
        self._on_refusal = on_refusal
        self._decode: Callable[[bytes], MessageT] = decode or _decode_message
        self._socket: WebSocket | None = None

    def send(self, frame: bytes) -> None:
        """Send a frame, if connected. Dropped frames are counted, and the session resends them."""
        if self._socket is not None and not self._socket.send(frame):
            self.faults["queue-full"] += 1

    async def run(self) -> None:
        """Connect, exchange frames, and reconnect after failures, until cancelled."""
        wait_ms = RECONNECT_MS_MIN
        while True:
            try:
                await self._run_once()
            except WrongCertificate as error:
                self.problem = str(error)
                self.faults["certificate"] += 1
                wait_ms = RECONNECT_MS_MAX
            except ProtocolFault as fault:
                self.problem = str(fault)
                self.faults[fault.reason] += 1
                wait_ms = RECONNECT_MS_MAX
                if isinstance(fault, AnotherMember):
                    self._on_refusal()  # it may have changed its key
            except (OSError, Disconnected) as error:  # TimeoutError and ssl.SSLError are OSErrors
                is_refused = isinstance(error, ConnectionRefusedError)
                self.problem = (
                    "connection refused" if is_refused else str(error) or type(error).__name__
                )
                wait_ms = RECONNECT_MS_MIN if self.up else min(wait_ms * 2, RECONNECT_MS_MAX)
                if isinstance(error, Disconnected) and error.reason in REFUSALS:
                    self.problem = "it does not know this client's key"
                    wait_ms = RECONNECT_MS_MAX
                    self._on_refusal()
            if self.up:
                self._set_state(up=False)
            await asyncio.sleep(wait_ms * _random.uniform(0.5, 1.0) / 1000)

    def mark_removed(self) -> None:
        """Mark the connection as unused, because the replica is no longer a member."""
        self.problem = "no longer a member"
        if self.up:
            self._set_state(up=False)

    async def _run_once(self) -> None:
        url = f"{self.url.rstrip('/')}{self._path}"
        socket = await WebSocket.connect(
            url, MAX_FRAME_BYTES, certificate=self._certificate, authority=self._authority
        )
        try:
            async with asyncio.timeout(GREETING_MS_MAX / 1000):
                await self._greet(socket)
            self._socket = socket
            self._set_state(up=True)
            await socket.listen(self._received)
        finally:
            self._socket = None
            await socket.close()

    async def _greet(self, socket: WebSocket) -> None:
        try:
            hello = _decode_hello(await socket.receive())
        except msgspec.DecodeError:
            raise ProtocolFault("bad-hello") from None
        # The client signs the nonce together with this key. If it signed for any key, a liar could
        # pass on another member's greeting, and log in there with our answer.
        if hello.identity != self._identity:
            raise AnotherMember
        self.traces, self.epoch, self.stamp_ms = hello.traces, hello.epoch, hello.stamp_ms
        socket.send(msgspec.msgpack.encode(self._answer(hello)))

    def _received(self, frame: bytes) -> None:
        try:
            message = self._decode(frame)
        except msgspec.DecodeError:
            raise ProtocolFault("undecodable") from None
        self._on_message(self.member, message)

    def _set_state(self, *, up: bool) -> None:
        self.up = up
        if up:
            self.problem = ""
        self._on_change(self.member, up)
