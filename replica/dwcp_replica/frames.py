"""Reads and writes the frames of a WebSocket (RFC 6455) whose handshake aiohttp has done.

aiohttp passes each message through a queue, a future and a task, and restarts a timer for it. With
one write at a time, that costs more than the write's own work. Here the callback that reads a frame
also hands it on.

The parser of `websockets` is not used either. It takes four times as long for a small frame, and it
parses everything that has arrived at once. This one stops after each frame, so that the size limit
can change after the first frame, and a sender can be paused.

Members send whole binary frames, so fragments and compression aren't supported.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from struct import pack
from typing import Final

from aiohttp import WSCloseCode, WSMsgType

try:
    from websockets.speedups import apply_mask
except ImportError:  # there is no compiled version for this platform
    from websockets.utils import apply_mask

OnFrame = Callable[[bytes], Awaitable[None] | None]
"""Handles a frame. If it returns an awaitable, reading pauses until that is done."""

IDLE_FRAMES_MAX: Final = 1000
"""The limit for pings and discarded frames between two checks. A flood would block the loop."""
HELLO_BYTES_MAX: Final = 512
"""The limit for a connection's first frame."""
PING_AFTER: Final = 2
"""The number of checks after which a silent connection is pinged."""
_BINARY: Final = WSMsgType.BINARY.value  # members of an enum are slow to look up
_FIN: Final = 0x80
_MASKED: Final = 0x80
_MASK_BYTES: Final = 4
_NO_MASK: Final = bytes(_MASK_BYTES)


class FrameError(Exception):
    """The other side sent a frame that ends the connection; `reason` is a reason code."""

    def __init__(self, code: WSCloseCode, reason: str) -> None:
        super().__init__(reason)
        self.code = code
        self.reason = reason


class HelloError(Exception):
    """A client or peer did not prove its key; `reason` is a reason code."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"hello refused: {reason}")
        self.reason = reason


def encode_frames(frames: Sequence[bytes], *, masked: bool) -> bytes:
    """The bytes of binary frames, to be written at once.

    Clients must mask what they send. The mask is 0, which changes nothing: masks protect proxies
    that parse the traffic, and with TLS no proxy can.
    """
    parts: list[bytes] = []
    for frame in frames:
        parts += (_header(_BINARY, len(frame), masked=masked), frame)
    return b"".join(parts)


def _header(kind: int, size: int, *, masked: bool) -> bytes:
    first, bit = _FIN | kind, _MASKED if masked else 0
    mask = _NO_MASK if masked else b""
    if size < 126:
        return pack(">BB", first, bit | size) + mask
    if size < 65536:
        return pack(">BBH", first, bit | 126, size) + mask
    return pack(">BBQ", first, bit | 127, size) + mask


class FrameReader:
    """Splits the bytes from a client into frames of at most `size_max` bytes each."""

    def __init__(self, size_max: int) -> None:
        self.size_max = size_max
        self._data: bytes | bytearray = b""
        self._at = 0

    @property
    def held_bytes(self) -> int:
        """The size of the buffer."""
        return len(self._data)

    def clear(self) -> None:
        """Free the buffer."""
        self._data, self._at = b"", 0

    def feed(self, data: bytes) -> None:
        """Add what was read."""
        if self._at == len(self._data):
            self._data, self._at = data, 0
            return
        if isinstance(self._data, bytes):
            self._data = bytearray(self._data[self._at :])
        else:
            del self._data[: self._at]
        self._at = 0
        self._data += data

    def next(self) -> tuple[int, bytes] | None:
        """The next frame, as its kind and payload; None until it is complete. Raises FrameError."""
        data, at = self._data, self._at
        if len(data) < at + 2:
            if at == len(data):  # or an idle connection would keep its last frame
                self.clear()
            return None
        first, second = data[at], data[at + 1]
        size, start = second & 0x7F, at + 2
        if size >= 126:
            start += 2 if size == 126 else 8
            if len(data) < start:
                return None
            size = int.from_bytes(data[at + 2 : start])
        # Checked on the header, or the sender could make us buffer a frame of any size.
        if size > self.size_max:
            raise FrameError(WSCloseCode.MESSAGE_TOO_BIG, "oversize")
        # A client must mask its frames (RFC 6455, section 5.1).
        if not first & _FIN or not second & _MASKED:
            raise FrameError(WSCloseCode.PROTOCOL_ERROR, "malformed-frame")
        end = start + _MASK_BYTES + size
        if len(data) < end:
            return None
        self._at = end
        mask, payload = data[start : start + _MASK_BYTES], data[start + _MASK_BYTES : end]
        return first & 0x0F, bytes(payload) if mask == _NO_MASK else apply_mask(payload, mask)


class FrameSocket(asyncio.Protocol):
    """The server's side of a WebSocket: takes over a transport from aiohttp's protocol.

    `receive_hello` returns the first frame, and `serve` passes on the others. The first frame
    proves who the peer is, so it has its own small limit, and nothing more is read until `serve`.
    """

    def __init__(self, transport: asyncio.Transport, size_max: int, heartbeat_s: float) -> None:
        loop = asyncio.get_running_loop()
        self._transport = transport
        self._aiohttp_protocol = transport.get_protocol()
        self._size_max = size_max
        self._reader = FrameReader(HELLO_BYTES_MAX)
        self._receiver: OnFrame | None = None
        self.on_held: Callable[[int], None] | None = None
        """Gets the size of the buffer after each read. It may raise FrameError."""
        self._has_sent_close = False
        self._paused_until: asyncio.Future[None] | None = None
        self._ended: asyncio.Future[None] = loop.create_future()
        self._silent_checks = 0
        self._idle_frames = 0
        self._check_s = heartbeat_s / PING_AFTER
        self._timer = loop.call_later(self._check_s, self._check)
        transport.set_protocol(self)

    # --- for its owner --------------------------------------------------------------------------

    def send(self, *frames: bytes) -> int:
        """Send binary frames in one write. Returns the number of bytes that are still unsent."""
        if self._transport.is_closing():
            return 0
        self._transport.write(encode_frames(frames, masked=False))
        return self._transport.get_write_buffer_size()

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes that the other side has not taken yet."""
        return 0 if self._transport.is_closing() else self._transport.get_write_buffer_size()

    async def receive_hello(self, timeout_s: float) -> bytes:
        """Wait for the first frame. Raises HelloError."""
        first: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

        def take(frame: bytes) -> None:
            self._receiver = None  # the next one waits until `serve`
            first.set_result(frame)

        self._begin(take)
        await asyncio.wait(
            (first, self._ended), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
        )
        if first.done():
            return first.result()
        if not self._ended.done():
            raise HelloError("hello-timeout")
        error = self._ended.exception()
        is_too_large = isinstance(error, FrameError) and error.code == WSCloseCode.MESSAGE_TOO_BIG
        raise HelloError("hello-oversize" if is_too_large else "hello-missing")

    async def serve(self, take: OnFrame) -> None:
        """Pass on every frame until the connection ends. Raises FrameError and what `take` does."""
        self._reader.size_max = self._size_max
        self._begin(take)
        await asyncio.shield(self._ended)

    async def close(self, code: WSCloseCode, reason: bytes = b"", timeout_s: float = 0.5) -> None:
        """Send the close reason, and close the connection within `timeout_s`."""
        self._receiver = None
        if not self._transport.is_closing():
            self._send_close(code.to_bytes(2, "big") + reason)
            self._begin(_drop)
            await asyncio.wait((self._ended,), timeout=timeout_s)
        self._transport.close()

    def abort(self) -> None:
        """Drop the connection, whatever its state."""
        self._end(None)
        self._transport.close()

    # --- reading --------------------------------------------------------------------------------

    def _begin(self, take: OnFrame) -> None:
        self._receiver = take
        if self._paused_until is None and not self._transport.is_closing():
            self._transport.resume_reading()
        self._pass_on()

    def _pass_on(self) -> None:
        """Hand on all complete frames, unless their receiver has to wait."""
        try:
            while self._receiver is not None and self._paused_until is None:
                if (frame := self._reader.next()) is None:
                    break
                self._on_frame(*frame)
            if self.on_held is not None:
                self.on_held(self._reader.held_bytes)
        except Exception as error:  # noqa: BLE001 - raised by `receive_hello` or `serve`
            self._end(error)

    def _on_frame(self, kind: int, payload: bytes) -> None:
        if kind != _BINARY or self._receiver is _drop:
            self._idle_frames += 1
            too_long = kind == WSMsgType.PING and len(payload) > 125  # RFC 6455, 5.5
            if too_long or self._idle_frames > IDLE_FRAMES_MAX:
                self._transport.abort()
                raise FrameError(WSCloseCode.POLICY_VIOLATION, "malformed-frame")
        if kind == _BINARY:
            assert self._receiver is not None, "frames wait until somebody takes them"
            if (pause := self._receiver(payload)) is not None:
                self._pause(pause)
        elif kind == WSMsgType.PING:
            self._write(WSMsgType.PONG, payload)
        elif kind == WSMsgType.CLOSE:
            if self.unsent_bytes:  # closing would keep them for a caller that does not read
                self._transport.abort()
            self._send_close(payload[:2])
            self.abort()
        elif kind != WSMsgType.PONG:
            raise FrameError(WSCloseCode.UNSUPPORTED_DATA, "text-frame")

    def _pause(self, until: Awaitable[None]) -> None:
        """Stop reading until this is done. The sender's own queue fills meanwhile."""
        self._transport.pause_reading()
        self._paused_until = asyncio.ensure_future(until)
        self._paused_until.add_done_callback(self._resume)

    def _resume(self, done: asyncio.Future[None]) -> None:
        self._paused_until = None
        if done.cancelled() or self._ended.done():
            return
        if (error := done.exception()) is not None:
            self._end(error)
            return
        if not self._transport.is_closing():
            self._transport.resume_reading()
        self._pass_on()

    def _end(self, error: BaseException | None) -> None:
        self._receiver = None
        self._reader.clear()
        self._timer.cancel()
        if self._paused_until is not None:
            self._paused_until.cancel()
        if self._ended.done():
            return
        if error is None:
            self._ended.set_result(None)
        else:
            self._ended.set_exception(error)
            self._ended.exception()  # the owner may be gone

    # --- writing --------------------------------------------------------------------------------

    def _write(self, kind: WSMsgType, payload: bytes) -> None:
        self._transport.write(_header(kind, len(payload), masked=False) + payload)

    def _send_close(self, payload: bytes) -> None:
        if not self._has_sent_close and not self._transport.is_closing():
            self._has_sent_close = True
            self._write(WSMsgType.CLOSE, payload)

    def _check(self) -> None:
        """Ping a peer that has been silent, and close the connection if it stays silent."""
        self._idle_frames = 0
        self._silent_checks += 1
        if self._silent_checks == PING_AFTER:
            self._write(WSMsgType.PING, b"")
        elif self._silent_checks > PING_AFTER + 1:
            self._transport.abort()
        self._timer = asyncio.get_running_loop().call_later(self._check_s, self._check)

    # --- asyncio.Protocol -----------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """See asyncio.Protocol."""
        self._silent_checks = 0
        if self._ended.done():
            return
        if self._receiver is None and not self._transport.is_closing():
            self._transport.pause_reading()  # or the buffer would grow until `_begin`
        self._reader.feed(data)
        self._pass_on()

    def connection_lost(self, exc: Exception | None) -> None:
        """See asyncio.Protocol."""
        self._end(None)
        self._aiohttp_protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        """See asyncio.Protocol."""
        self._aiohttp_protocol.pause_writing()

    def resume_writing(self) -> None:
        """See asyncio.Protocol."""
        self._aiohttp_protocol.resume_writing()


def _drop(frame: bytes) -> None:
    """Discard everything that follows a close frame."""
