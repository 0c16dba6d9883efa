"""The server's side of an HTTP/2 connection, as much of it as gRPC needs (RFC 9113).

A connection carries many streams at once; each is one call. A stream's request arrives as a header
block and data, its answer leaves as headers, data and trailers. Both sides limit how much data the
other may send before the next window update (flow control), per stream and per connection.

We parse frames ourselves because grpcio can't take over an accepted connection, so it can't share a
port; `h2` needs several times the processor time for a call; and `zttp` closes a connection after
4,096 calls. The `hpack` library compresses headers.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from typing import Final, Protocol, cast

import hpack

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The first bytes that a client sends."""

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = (
    0,
    1,
    3,
    4,
    6,
    7,
    8,
    9,
)
END_STREAM, ACK, END_HEADERS, PADDED, PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20
_LAST_HEADERS: Final = END_HEADERS | END_STREAM

NO_ERROR, PROTOCOL_ERROR, FLOW_CONTROL_ERROR, FRAME_SIZE_ERROR = 0, 1, 3, 6
REFUSED_STREAM, COMPRESSION_ERROR, ENHANCE_YOUR_CALM = 7, 9, 11

FRAME_BYTES_MAX: Final = 16_384
"""The maximum payload of a frame, in both directions. Every client accepts this size."""
HEADERS_BYTES_MAX: Final = 65_536
STREAMS_MAX: Final = 65_536
"""Concurrent streams per connection. etcd has no limit, and some clients use one per watch."""
STREAM_WINDOW: Final = 4 * 1024 * 1024
"""Bytes that a client may send on a stream before we read them: more than the largest request."""
CONNECTION_WINDOW: Final = 32 * 1024 * 1024
DEFAULT_WINDOW: Final = 65_535
WINDOW_MAX: Final = 2**31 - 1
UNSENT_BYTES_MAX: Final = 1024 * 1024
"""`Stream.room` waits while a stream has more unsent bytes than this."""
PING_GAP_S: Final = 0.5
"""The pause between our answers to a client that pings again as soon as it has an answer."""
_CACHED_BLOCKS_MAX: Final = 64
_REFERENCES: Final = bytes(range(129, 255))
"""The fields that are one byte: an index of the table (RFC 7541, section 6.1)."""
_REFERENCES_MAX: Final = 16
_TABLE_SIZE_UPDATE: Final = 0b001

_FRAME: Final = struct.Struct(">HBBBL")
"""Length in 16 and 8 bits, type, flags, stream."""
_FRAME_BYTES: Final = _FRAME.size
_SETTING: Final = struct.Struct(">HL")
_NUMBER: Final = struct.Struct(">L")
_SETTINGS_STREAMS, _SETTINGS_WINDOW, _SETTINGS_HEADERS = 3, 4, 6


class Http2Error(Exception):
    """The client violated the protocol. `code` is the error code to send to it."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


def frame(kind: int, flags: int, number: int, payload: bytes | memoryview = b"") -> bytes:
    """Encode a frame."""
    size = len(payload)
    return _FRAME.pack(size >> 8, size & 255, kind, flags, number) + payload


def header_block(*fields: tuple[bytes, bytes]) -> bytes:
    """Fields without compression (RFC 7541, section 6.2.2): the same bytes on every connection."""
    block = bytearray()
    for field in fields:
        block.append(0)
        for text in field:
            block += _length(len(text)) + text
    return bytes(block)


def header_fields(decoder: hpack.Decoder, block: bytes) -> dict[bytes, bytes]:
    """Decode a header block. Raises hpack.HPACKError.

    A call with a deadline has a new `grpc-timeout` field, so its block is never the same. Most
    fields before it are references of one byte, and looking them up here halves the time.
    """
    rest = block.lstrip(_REFERENCES)
    references = block[: len(block) - len(rest)]
    if len(references) > _REFERENCES_MAX or (rest and rest[0] >> 5 == _TABLE_SIZE_UPDATE):
        references, rest = b"", block  # the library enforces its limits only for what it sees
    known = decoder.header_table.get_by_index
    found = dict([known(byte & 127) for byte in references])
    if rest:
        found.update(decoder.decode(rest, raw=True))
    return found


def _length(size: int) -> bytes:
    """RFC 7541, section 5.1, with a prefix of 7 bits."""
    if size < 127:
        return bytes((size,))
    found, rest = bytearray((127,)), size - 127
    while rest >= 128:
        found.append(rest % 128 + 128)
        rest //= 128
    return bytes((*found, rest))


class Work(Protocol):
    """What prepares the answer to a call, for example a task."""

    def cancel(self) -> object:
        """Stop working."""
        ...


class Stream:
    """One call: the received part of its request, and the unsent part of its answer."""

    __slots__ = (
        "_more",
        "_roomy",
        "_taken",
        "begun",
        "body",
        "connection",
        "ended",
        "headers",
        "number",
        "on_ready",
        "ready_bytes",
        "tail",
        "unsent",
        "unsent_bytes",
        "window",
        "work",
    )

    def __init__(
        self, connection: Connection, number: int, headers: dict[bytes, bytes], *, ended: bool
    ) -> None:
        self.connection = connection
        self.number = number
        self.headers = headers
        self.body = bytearray()
        self.ended = ended
        """The client has sent everything."""
        self.begun = False
        """The answer's headers are sent."""
        self.on_ready: Callable[[], None] | None = None
        """Called once when the request is complete, or has more than `ready_bytes`."""
        self.ready_bytes = STREAM_WINDOW
        self.work: Work | None = None
        """Cancelled when the client cancels the call."""
        self.window = connection.stream_window
        self.unsent: list[memoryview] = []
        self.unsent_bytes = 0
        self.tail = b""
        self._taken = 0
        self._more: asyncio.Future[None] | None = None
        self._roomy: asyncio.Future[None] | None = None

    def answer(self, head: bytes, data: bytes, tail: bytes) -> None:
        """Send a header block, data and trailers, unless empty. Trailers end the stream."""
        self.connection.answer(self, head, data, tail)

    async def more(self) -> None:
        """Wait until more of the request has arrived, or its end."""
        self._more = asyncio.get_running_loop().create_future()
        await self._more

    def take(self, count: int) -> bytes:
        """Remove the first bytes of the body, and extend the client's window by as many."""
        found = bytes(self.body[:count])
        del self.body[:count]
        self._taken += count
        if self._taken >= STREAM_WINDOW // 2 and not self.ended:
            self.connection.allow(self.number, self._taken)
            self._taken = 0
        return found

    @property
    def is_full(self) -> bool:
        """True if too much data is queued for the client."""
        return self.unsent_bytes > UNSENT_BYTES_MAX or self.connection.full

    async def room(self) -> None:
        """Wait until the stream is not full."""
        while self.is_full:
            self._roomy = asyncio.get_running_loop().create_future()
            await self._roomy

    def woken(self) -> None:
        """Wake up `more` and `room`."""
        for waiting in (self._more, self._roomy):
            if waiting is not None and not waiting.done():
                waiting.set_result(None)

    def arrived(self, data: bytes, *, ended: bool) -> None:
        """Buffer data from the client."""
        self.body += data
        self.ended = ended
        if self.on_ready is not None:
            if ended or len(self.body) > self.ready_bytes:
                ready, self.on_ready = self.on_ready, None
                ready()
        elif self._more is not None and not self._more.done():
            self._more.set_result(None)


class Connection(asyncio.Protocol):
    """Reads frames and sends answers. `accept` is called with each new stream."""

    def __init__(self, accept: Callable[[Stream], None]) -> None:
        self._accept = accept
        self._streams: dict[int, Stream] = {}
        self._drained: asyncio.Future[None] | None = None
        self._last = 0
        self._closing = False
        self._rest = b""
        self._decoder = hpack.Decoder(max_header_list_size=HEADERS_BYTES_MAX)
        self._blocks: dict[bytes, dict[bytes, bytes]] = {}
        self._open: tuple[int, int, bytearray] | None = None
        """An incomplete header block, which the next frame must continue: stream, flags, data."""
        self._window = DEFAULT_WINDOW
        self.stream_window = DEFAULT_WINDOW
        self._received = 0
        self._out: list[bytes] = []
        self._pong_due_s = 0.0
        self._pong = b""
        self._pong_timer: asyncio.TimerHandle | None = None
        self.full = False
        """The client reads more slowly than we write."""
        self.transport: asyncio.Transport
        self._loop = asyncio.get_running_loop()

    # --- the transport's calls -------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send our settings."""
        self.transport = cast("asyncio.Transport", transport)  # uvloop's is not a subclass
        self.transport.set_write_buffer_limits(high=UNSENT_BYTES_MAX)
        settings = (
            (_SETTINGS_STREAMS, STREAMS_MAX),
            (_SETTINGS_WINDOW, STREAM_WINDOW),
            (_SETTINGS_HEADERS, HEADERS_BYTES_MAX),
        )
        self._send(frame(SETTINGS, 0, 0, b"".join(_SETTING.pack(*one) for one in settings)))
        self.allow(0, CONNECTION_WINDOW - DEFAULT_WINDOW)

    def data_received(self, data: bytes) -> None:
        """Handle every complete frame. The caller has already removed the preface."""
        if self._rest:
            data = self._rest + data
        at, end = 0, len(data)
        try:
            while (start := at + _FRAME_BYTES) <= end:
                high, low, kind, flags, number = _FRAME.unpack_from(data, at)
                if (following := start + (high << 8 | low)) > end:
                    break
                at = following
                number, payload = number & WINDOW_MAX, data[start:at]
                if self._open is not None:
                    self._on_continuation(kind, flags, number, payload)
                elif kind == DATA:
                    self._on_data(flags, number, payload)
                elif kind == HEADERS:
                    self._on_headers(flags, number, payload)
                else:
                    self._on_control(kind, flags, number, payload)
        except Http2Error as error:
            self.close(error.code, str(error))
            return
        self._rest = data[at:]
        if len(self._rest) > 2 * FRAME_BYTES_MAX:
            self.close(FRAME_SIZE_ERROR, f"frames have up to {FRAME_BYTES_MAX} bytes")
        if self._received >= CONNECTION_WINDOW // 2:
            self.allow(0, self._received)
            self._received = 0

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 the protocol's name
        """Cancel all calls."""
        self._closing = True
        for stream in list(self._streams.values()):
            self._forget(stream)

    def pause_writing(self) -> None:
        """Stop reading from a client that doesn't read: even its pings need answers."""
        self.full = True
        self.transport.pause_reading()

    def resume_writing(self) -> None:
        """Resume, because the client is reading again."""
        self.full = False
        self.transport.resume_reading()
        for stream in self._streams.values():
            stream.woken()

    # --- the servers' interface ------------------------------------------------------------------

    async def drained(self) -> None:
        """Wait until no stream is open."""
        if self._streams:
            self._drained = self._loop.create_future()
            await self._drained

    def retire(self) -> None:
        """Accept no new streams. The client opens another connection for them."""
        self._closing = True
        self._send(frame(GOAWAY, 0, 0, _NUMBER.pack(self._last) + _NUMBER.pack(NO_ERROR)))

    def close(self, code: int = NO_ERROR, reason: str = "") -> None:
        """Close the connection and all its streams."""
        if not self.transport.is_closing():
            last = _NUMBER.pack(self._last) + _NUMBER.pack(code)
            self._send(frame(GOAWAY, 0, 0, last + reason.encode()))
            self._flush()
            self.transport.close()

    def allow(self, number: int, count: int) -> None:
        """Extend the client's window for a stream, or for the connection (stream 0)."""
        self._send(frame(WINDOW_UPDATE, 0, number, _NUMBER.pack(count)))

    def answer(self, stream: Stream, head: bytes, data: bytes, tail: bytes) -> None:
        """See Stream.answer. Data beyond the client's windows is sent later."""
        number, size, pack = stream.number, len(data), _FRAME.pack
        if number not in self._streams:
            return
        stream.begun = True
        out = self._out
        if not out:
            self._loop.call_soon(self._flush)
        if head:
            out += (pack(len(head) >> 8, len(head) & 255, HEADERS, END_HEADERS, number), head)
        if stream.unsent or size > self._window or size > stream.window or size > FRAME_BYTES_MAX:
            if data:
                stream.unsent.append(memoryview(data))
                stream.unsent_bytes += size
            stream.tail = tail
            self._push(stream)
            return
        if size:
            out += (pack(size >> 8, size & 255, DATA, 0, number), data)
            self._window -= size
            stream.window -= size
        if tail:
            out += (pack(len(tail) >> 8, len(tail) & 255, HEADERS, _LAST_HEADERS, number), tail)
            self._finish(stream)

    # --- frames ----------------------------------------------------------------------------------

    def _on_control(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        if kind == CONTINUATION:
            raise Http2Error(PROTOCOL_ERROR, "a continuation of nothing")
        if kind == WINDOW_UPDATE:
            self._on_window(number, _only_number(payload))
        elif kind == RST_STREAM:
            _only_number(payload)
            if (stream := self._streams.get(number)) is not None:
                self._forget(stream)
        elif kind == PING:
            if len(payload) != 8:
                raise Http2Error(FRAME_SIZE_ERROR, "a ping has 8 bytes")
            if not flags & ACK:
                self._on_ping(payload)
        elif kind == SETTINGS and not flags & ACK:
            self._on_settings(payload)
        elif kind == GOAWAY:
            self._closing = True
        # other frame types are irrelevant to a server, and unknown ones must be ignored

    def _on_ping(self, payload: bytes) -> None:
        """Answer at once, unless the previous answer was a moment ago.

        To estimate bandwidth, Go's gRPC pings after each reply unless a ping is still unanswered.
        Answering all of them at once doubles the packets of a client that makes one call at a time.
        """
        wait_s = 0.0 if self._pong else self._pong_due_s - self._loop.time()
        self._pong += frame(PING, ACK, 0, payload)
        if wait_s <= 0:
            self._send_pong()
        else:
            self._pong_timer = self._loop.call_later(wait_s, self._send_pong)

    def _send_pong(self) -> None:
        if self._pong_timer is not None:
            self._pong_timer.cancel()
        self._send(self._pong)
        self._pong, self._pong_timer = b"", None
        self._pong_due_s = self._loop.time() + PING_GAP_S

    def _on_data(self, flags: int, number: int, payload: bytes) -> None:
        self._received += len(payload)
        stream = self._streams.get(number)
        if stream is None:
            if number > self._last or number == 0:
                raise Http2Error(PROTOCOL_ERROR, "data without a stream")
            return  # the call was already answered or cancelled
        if flags & PADDED:
            payload = _unpadded(payload)
        if stream.ended or len(stream.body) + len(payload) > STREAM_WINDOW:
            raise Http2Error(FLOW_CONTROL_ERROR, "more data than was allowed")
        stream.arrived(payload, ended=bool(flags & END_STREAM))

    def _on_headers(self, flags: int, number: int, payload: bytes) -> None:
        if flags & PADDED:
            payload = _unpadded(payload)
        if flags & PRIORITY:
            payload = payload[5:]
        if flags & END_HEADERS:
            headers = self._blocks.get(payload) or self._decoded(payload)
            self._on_block(number, headers, ended=bool(flags & END_STREAM))
        else:
            self._open = (number, flags, bytearray(payload))

    def _on_continuation(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        assert self._open is not None, "a header block is incomplete"
        first_number, first_flags, block = self._open
        if kind != CONTINUATION or number != first_number:
            raise Http2Error(PROTOCOL_ERROR, "a header block was interrupted")
        block += payload
        if len(block) > HEADERS_BYTES_MAX:
            raise Http2Error(ENHANCE_YOUR_CALM, "the headers are too large")
        if flags & END_HEADERS:
            self._open = None
            self._on_block(
                number, self._decoded(bytes(block)), ended=bool(first_flags & END_STREAM)
            )

    def _on_block(self, number: int, headers: dict[bytes, bytes], *, ended: bool) -> None:
        stream = self._streams.get(number)
        if stream is None and number > self._last and number % 2 == 1:
            self._last = number
            if self._closing or len(self._streams) >= STREAMS_MAX:
                self._send(frame(RST_STREAM, 0, number, _NUMBER.pack(REFUSED_STREAM)))
                return
            stream = self._streams[number] = Stream(self, number, headers, ended=ended)
            self._accept(stream)
            if ended:
                stream.arrived(b"", ended=True)
        elif stream is None:
            if number > self._last or number % 2 == 0:
                raise Http2Error(PROTOCOL_ERROR, f"a client can't open stream {number}")
        elif stream.ended or not ended:
            raise Http2Error(PROTOCOL_ERROR, "headers in the middle of a stream")
        else:
            stream.arrived(b"", ended=True)

    def _decoded(self, block: bytes) -> dict[bytes, bytes]:
        """Decode a header block, and remember it in `_blocks` if it can be reused.

        Clients repeat the same few bytes for each call. A block that contains only table references
        (all bytes above 127) keeps its meaning until another block changes the table.
        """
        try:
            found = header_fields(self._decoder, block)
        except hpack.HPACKError as error:
            raise Http2Error(COMPRESSION_ERROR, str(error)) from None
        if min(block, default=0) < 128 or len(self._blocks) >= _CACHED_BLOCKS_MAX:
            self._blocks.clear()
        else:
            self._blocks[block] = found
        return found

    def _on_settings(self, payload: bytes) -> None:
        if len(payload) % _SETTING.size:
            raise Http2Error(FRAME_SIZE_ERROR, "the settings have a wrong length")
        for name, value in _SETTING.iter_unpack(payload):
            if name == _SETTINGS_WINDOW:
                if value > WINDOW_MAX:
                    raise Http2Error(FLOW_CONTROL_ERROR, "a window is too large")
                change, self.stream_window = value - self.stream_window, value
                for stream in self._streams.values():
                    stream.window += change
        self._send(frame(SETTINGS, ACK, 0))
        self._push_all()

    def _on_window(self, number: int, count: int) -> None:
        if number == 0:
            self._window += count
            if self._window > WINDOW_MAX:
                raise Http2Error(FLOW_CONTROL_ERROR, "the window is too large")
            self._push_all()
        elif (stream := self._streams.get(number)) is not None:
            stream.window += count
            if stream.window > WINDOW_MAX:
                raise Http2Error(FLOW_CONTROL_ERROR, "a stream's window is too large")
            self._push(stream)

    # --- sending ---------------------------------------------------------------------------------

    def _push_all(self) -> None:
        for stream in [one for one in self._streams.values() if one.unsent]:
            self._push(stream)

    def _push(self, stream: Stream) -> None:
        """Send as much queued data as the windows allow."""
        while stream.unsent:
            count = min(self._window, stream.window, FRAME_BYTES_MAX)
            if count <= 0:
                return
            first = stream.unsent[0]
            part = first[:count]
            self._send(frame(DATA, 0, stream.number, part))
            if len(part) == len(first):
                del stream.unsent[0]
            else:
                stream.unsent[0] = first[count:]
            stream.unsent_bytes -= len(part)
            self._window -= len(part)
            stream.window -= len(part)
        if stream.tail:
            self._send(frame(HEADERS, _LAST_HEADERS, stream.number, stream.tail))
            self._finish(stream)
        stream.woken()

    def _finish(self, stream: Stream) -> None:
        """End an answered stream. Reset it if the client is still sending (section 8.1)."""
        self._remove(stream)
        if not stream.ended:
            self._send(frame(RST_STREAM, 0, stream.number, _NUMBER.pack(NO_ERROR)))

    def _forget(self, stream: Stream) -> None:
        """The client cancelled the call."""
        work = stream.work
        self._remove(stream)
        stream.unsent.clear()
        stream.unsent_bytes = 0
        if work is not None and not stream.tail:
            work.cancel()

    def _remove(self, stream: Stream) -> None:
        del self._streams[stream.number]
        stream.work = stream.on_ready = None  # they refer to the stream, and cycles are freed late
        if self._drained is not None and not self._streams and not self._drained.done():
            self._drained.set_result(None)

    def _send(self, data: bytes) -> None:
        """Queue data. All data from one iteration of the loop is sent in one write."""
        if not self._out:
            self._loop.call_soon(self._flush)
        self._out.append(data)

    def _flush(self) -> None:
        if self._out and not self.transport.is_closing():
            self.transport.write(b"".join(self._out))
        self._out.clear()


def _unpadded(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise Http2Error(PROTOCOL_ERROR, "the padding is longer than its frame")
    return payload[1 : len(payload) - payload[0]]


def _only_number(payload: bytes) -> int:
    if len(payload) != _NUMBER.size:
        raise Http2Error(FRAME_SIZE_ERROR, "the frame has a wrong length")
    (found,) = _NUMBER.unpack(payload)
    return int(found) & WINDOW_MAX
