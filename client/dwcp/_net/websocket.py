"""A client's WebSocket: the protocol core of `websockets` on a transport of asyncio.

Frames that are sent in one iteration of the event loop go out in one write. Frames that arrive are
handed to a callback, without a task switch for each. aiohttp would work too, but takes longer to
import than a command such as `dwcp get` may run.
"""

from __future__ import annotations

import asyncio
import hashlib
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Final, Self, cast

from websockets.client import ClientProtocol
from websockets.exceptions import InvalidHandshake
from websockets.frames import Frame, Opcode
from websockets.protocol import State
from websockets.uri import parse_uri

from dwcp._net.resolve import resolve
from dwcp._net.transports import abort_transport

CONNECT_S_MAX: Final = 10.0
CLOSE_S_MAX: Final = 1.0
HEARTBEAT_S: Final = 10.0
"""A replica that is silent for twice this long is disconnected."""
SEND_BUFFER_BYTES_MAX: Final = 32 * 1024 * 1024
"""The limit for unsent data. Further frames are dropped, and the session resends them."""
PINGS_MAX: Final = 64
"""Between two heartbeats. Their answers would fill our memory if a liar does not read them."""
SLICE_BYTES: Final = 16 * 1024
FRAMES_PER_TURN: Final = 128
"""After the slice that reaches this number, other work goes first. A liar can send without end."""


class Disconnected(Exception):  # noqa: N818 - an event, not a fault
    """The replica closed the connection, and gave this `reason`."""

    def __init__(self, what: str, reason: str = "") -> None:
        super().__init__(what)
        self.reason = reason


class ProtocolFault(Exception):  # noqa: N818 - a fault of the replica, not our error
    """The replica violated the protocol; `reason` is a reason code."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"the member did not speak the protocol ({reason})")
        self.reason = reason


class WrongCertificate(Exception):  # noqa: N818 - a fault of the replica, not our error
    """The replica's certificate differs from the one in its record."""


class WebSocket(asyncio.Protocol):
    """One connection to a replica. Make one with `connect`, and `close` it."""

    def __init__(self, url: str, frame_bytes_max: int) -> None:
        self.uri = parse_uri(url.replace("http", "ws", 1))
        self._core = ClientProtocol(self.uri, max_size=frame_bytes_max)
        self._transport: asyncio.Transport | None = None
        """Reset to None on close, because uvloop raises RuntimeError for any later call."""
        self._frames: deque[bytes] = deque()
        self._on_frame: Callable[[bytes], None] = self._frames.append
        self._changed = asyncio.Event()
        self._ended: Exception | None = None
        self._lost = asyncio.Event()
        self._heard = True
        self._pings = 0
        self._unread = b""
        """Received data that waits for its turn. Reading is paused meanwhile."""
        self._is_flush_scheduled = False
        self._heartbeat: asyncio.TimerHandle | None = None

    @classmethod
    async def connect(
        cls, url: str, frame_bytes_max: int, *, certificate: bytes, authority: ssl.SSLContext | None
    ) -> Self:
        """Open a connection. Raises OSError, WrongCertificate, Disconnected.

        Over HTTPS, the replica's certificate must be signed by `authority`. Without an authority,
        it must have the SHA-256 `certificate`.
        """
        socket = cls(url, frame_bytes_max)
        try:
            async with asyncio.timeout(CONNECT_S_MAX):
                await socket._open_transport(
                    (authority or _accept_any_certificate()) if socket.uri.secure else None
                )
                # Before anything is sent: an impostor could otherwise read keys and values.
                if socket.uri.secure and authority is None:
                    socket._check_certificate(certificate)
                await socket._upgrade()
        except BaseException:
            await socket.close()
            raise
        return socket

    async def _open_transport(self, tls: ssl.SSLContext | None) -> None:
        *others, last = await resolve(self.uri.host, self.uri.port)
        for address in others:
            try:
                return await self._open_at(address, tls)
            except OSError as error:
                if isinstance(error, ssl.SSLError) or self._lost.is_set():
                    raise
        return await self._open_at(last, tls)

    async def _open_at(self, address: tuple[str, int], tls: ssl.SSLContext | None) -> None:
        loop, name = asyncio.get_running_loop(), self.uri.host if tls else None
        try:
            await loop.create_connection(lambda: self, *address, ssl=tls, server_hostname=name)
        except BaseException:
            if self._transport is not None:
                abort_transport(self._transport)  # TLS would wait for the replica to close its side
            self._transport = None  # uvloop won't call `connection_lost`
            raise

    def _check_certificate(self, certificate: bytes) -> None:
        assert self._transport is not None, "connected"
        shown = self._transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
        if hashlib.sha256(shown).digest() != certificate:
            raise WrongCertificate("its TLS certificate differs from the one in its record")

    async def _upgrade(self) -> None:
        self._core.send_request(self._core.connect())
        self.flush()
        while self._core.state is State.CONNECTING:
            await self._wait_for_change()
        self._send_heartbeat()

    async def receive(self) -> bytes:
        """The next frame. Raises Disconnected, ProtocolFault, OSError."""
        while not self._frames:
            await self._wait_for_change()
        return self._frames.popleft()

    async def listen(self, on_frame: Callable[[bytes], None]) -> None:
        """Hand every frame to `on_frame` as it arrives, until the connection ends.

        Raises Disconnected, ProtocolFault, OSError, or any error of `on_frame`.
        """
        while self._frames:
            on_frame(self._frames.popleft())
        self._on_frame = on_frame
        while True:
            await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        if self._ended is None:
            self._changed.clear()
            await self._changed.wait()
        if self._ended is not None and not self._frames:
            raise self._ended

    def send(self, frame: bytes) -> bool:
        """Queue a frame for this loop iteration's write. False if the send buffer is full."""
        if self._transport is None or self._core.state is not State.OPEN:
            return True  # the listener is about to be notified
        if self._transport.get_write_buffer_size() > SEND_BUFFER_BYTES_MAX:
            return False
        self._core.send_binary(frame)
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            asyncio.get_running_loop().call_soon(self.flush)
        return True

    def flush(self) -> None:
        """Write the queued frames now."""
        self._is_flush_scheduled = False
        data = b"".join(self._core.data_to_send())
        if data and self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    async def close(self) -> None:
        """Flush, send a close frame, and wait up to 1 s for the replica to close its side."""
        self._ended = self._ended or Disconnected("it was closed here")
        if self._heartbeat is not None:
            self._heartbeat.cancel()
        if self._core.state is State.OPEN:
            self._core.send_close()
        self.flush()
        try:
            if self._transport is not None and self._core.state is not State.CONNECTING:
                with suppress(TimeoutError):
                    async with asyncio.timeout(CLOSE_S_MAX):
                        await self._lost.wait()
        finally:  # also if the client is closed during this wait
            if self._transport is not None:
                abort_transport(self._transport)
                await self._lost.wait()

    def _send_heartbeat(self) -> None:
        if not self._heard:
            self._end(TimeoutError(f"it has been silent for {2 * HEARTBEAT_S:g} s"))
            return
        self._heard, self._pings = False, 0
        if self._core.state is State.OPEN:
            self._core.send_ping(b"")
            self.flush()
        self._heartbeat = asyncio.get_running_loop().call_later(HEARTBEAT_S, self._send_heartbeat)

    def _end(self, why: Exception) -> None:
        self._ended = self._ended or why
        self._changed.set()

    # --- what asyncio calls ----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The transport is ready, after the TLS handshake."""
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """The replica is gone, or this side has closed."""
        self._transport = None
        self._lost.set()
        if self._unread:  # it may contain the reason
            asyncio.get_running_loop().call_soon(self.connection_lost, exc)
        else:
            self._end(exc or Disconnected("the member closed the connection"))

    def data_received(self, data: bytes) -> None:
        """Handle received data, and pass frames to the listener."""
        if self._unread:
            self._unread += data
            return
        frames = 0
        for start in range(0, len(data), SLICE_BYTES):
            if self._ended is not None:
                return
            if frames >= FRAMES_PER_TURN:
                self._unread = data[start:]
                if self._transport is not None and not self._transport.is_closing():
                    self._transport.pause_reading()
                asyncio.get_running_loop().call_soon(self._read_on)
                return
            frames += self._parse(data[start : start + SLICE_BYTES])

    def _read_on(self) -> None:
        data, self._unread = self._unread, b""
        self.data_received(data)
        if not self._unread and self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def _parse(self, data: bytes) -> int:
        """Returns the number of frames."""
        self._heard = True
        core = self._core
        was_open = core.state is State.OPEN
        core.receive_data(data)
        events = core.events_received()
        try:
            for event in events:
                if isinstance(event, Frame):
                    self._take(event)
        except Exception as error:  # noqa: BLE001 - passed on to the listener
            self._end(error)
        if core.parser_exc is not None:
            self._end(ProtocolFault("bad-frame"))
        if core.handshake_exc is not None:
            self._end(_handshake_error(core.handshake_exc))
        if self._frames or not was_open:  # a listener need not wake up for each frame
            self._changed.set()
        if core.writes:
            self.flush()
        return len(events)

    def _take(self, frame: Frame) -> None:
        if frame.opcode is Opcode.BINARY and frame.fin:
            self._on_frame(bytes(frame.data))
        elif frame.opcode is Opcode.CLOSE:
            closed = self._core.close_rcvd
            assert closed is not None, "the core has read it"
            message = f"the member closed the connection (code {closed.code})"
            raise Disconnected(message, closed.reason)
        elif frame.opcode is Opcode.TEXT:
            raise ProtocolFault("text-frame")
        elif frame.opcode in {Opcode.PING, Opcode.PONG}:
            self._pings += 1
            if self._pings > PINGS_MAX:
                raise ProtocolFault("ping-flood")
        else:
            raise ProtocolFault("bad-frame")


def _handshake_error(error: Exception) -> Exception:
    """The error for a failed handshake."""
    if isinstance(error, InvalidHandshake):
        return Disconnected(f"it does not open a WebSocket: {error}")
    return error


@cache
def _accept_any_certificate() -> ssl.SSLContext:
    """A TLS context without checks. The caller compares the certificate with the record's."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
