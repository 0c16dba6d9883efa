"""Encodes frames, and encodes and decodes the header blocks of HTTP/2 (RFC 7541)."""

from __future__ import annotations

import struct
from contextlib import suppress
from typing import Any, Final

import hpack
import ngh2

FIELDS_MAX: Final = 128
HEADERS_BYTES_MAX: Final = 80 * 1024
"""A URL of the web console can contain two keys of 16 KiB, in hexadecimal digits."""
PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The first bytes that a client sends."""
DATA, HEADERS, STREAM_PRIORITY, RST_STREAM, SETTINGS = range(5)
END_STREAM, ACK, END_HEADERS, PADDED, PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20
FRAME: Final = struct.Struct(">HBBBL")
"""Length in 16 and 8 bits, type, flags, stream."""
_CONFIGURATION: Final = ngh2.Configuration(
    max_inbound_header_list_size=HEADERS_BYTES_MAX,
    max_inbound_header_count=FIELDS_MAX,
    stream_reset_rate_limit=(2**32, 0),  # the resets are our own
    glitch_rate_limit=(2**32, 0),  # the port limits a connection's time
)
_REPAIRED_BYTES_MAX: Final = 8192
"""A larger block could keep `hpack` busy for too long."""
_REQUEST: Final = ((b":method", b"GET"), (b":scheme", b"http"), (b":path", b"/"), (b"host", b"x"))


class Http2Error(Exception):
    """The client violated the protocol. `code` is the error code to send to it."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


class HeaderDecoder:
    """Decompresses and checks the header blocks that one connection receives, with nghttp2.

    The library's public API takes only frames. So each block gets a stream of its own in a session
    that sees nothing else, and whose output is dropped. We reset that stream at once.

    nghttp2 refuses an empty or invalid `:authority`, which some of etcd's clients send (etcd's
    issue 13192). If it refuses a client's first block, the slower `hpack` repairs all its blocks.
    """

    def __init__(self, *, is_client: bool) -> None:
        self._is_client = is_client
        self._number = -1
        self._lenient: hpack.Decoder | None = None
        role, preface = (ngh2.Role.CLIENT, b"") if is_client else (ngh2.Role.SERVER, PREFACE)
        self._session = session = ngh2.Connection(role, _CONFIGURATION)
        session.initiate_connection({ngh2.Setting.MAX_FRAME_SIZE: HEADERS_BYTES_MAX})
        session.data_to_send()
        session.receive_data(preface + frame(SETTINGS, 0, 0) + frame(SETTINGS, ACK, 0))
        session.events()

    def decode(self, block: bytes, *, is_trailers: bool) -> dict[bytes, bytes] | None:
        """The fields by name, or None if HTTP forbids them. Raises Http2Error."""
        session = self._session
        flags = END_HEADERS
        pack = FRAME.pack
        self._number = number = self._number + 2
        if self._lenient is not None:
            block = _repaired(block, self._lenient)
        if self._is_client:
            session.send_request(_REQUEST)
            session.data_to_send()
        if is_trailers:  # they need headers before them, and these leave the table as it is
            first = header_block(*([(b":status", b"200")] if self._is_client else _REQUEST))
            session.receive_data(frame(HEADERS, flags, number, first))
            session.events()
            flags |= END_STREAM
        head = pack(len(block) >> 8, len(block) & 255, HEADERS, flags, number)
        try:
            session.receive_data(
                b"%b%b%b\0\0\0\0" % (head, block, pack(0, 4, RST_STREAM, 0, number))
            )
        except ngh2.DenialOfServiceError as error:
            raise Http2Error(ngh2.ErrorCode.ENHANCE_YOUR_CALM, str(error)) from None
        events: list[Any] = session.events()
        if events and hasattr(events[0], "headers"):
            headers = dict(fields := events[0].headers)
            if b"cookie" in headers:  # browsers send each in a field of its own
                headers[b"cookie"] = b"; ".join(text for name, text in fields if name == b"cookie")
            return headers
        session.data_to_send()  # it reports the end only after its own GOAWAY
        if any(type(event) is ngh2.ConnectionClosed for event in session.events()):
            raise Http2Error(ngh2.ErrorCode.COMPRESSION_ERROR, "the headers cannot be decoded")
        if number == 1 and not self._is_client:  # its table began empty, like a new decoder's
            self._lenient = hpack.Decoder(_REPAIRED_BYTES_MAX)
            return self.decode(block, is_trailers=is_trailers)
        return None


def _repaired(block: bytes, decoder: hpack.Decoder) -> bytes:
    """The same fields with a valid authority, and without compression. Raises Http2Error."""
    with suppress(hpack.HPACKError):
        if len(block) <= _REPAIRED_BYTES_MAX:
            fields: Any = decoder.decode(block, raw=True)
            return header_block(*((n, b"etcd" if n == b":authority" else v) for n, v in fields))
    raise Http2Error(ngh2.ErrorCode.COMPRESSION_ERROR, "the headers are invalid, or too large")


def frame(kind: int, flags: int, number: int, payload: bytes | memoryview = b"") -> bytes:
    """Encode a frame."""
    size = len(payload)
    return FRAME.pack(size >> 8, size & 255, kind, flags, number) + payload


def header_block(*fields: tuple[bytes, bytes]) -> bytes:
    """Fields without compression (RFC 7541, section 6.2.2): the same bytes on every connection."""
    block = bytearray()
    for field in fields:
        block.append(0)
        for text in field:
            block += _length(len(text)) + text
    return bytes(block)


def _length(size: int) -> bytes:
    """RFC 7541, section 5.1, with a prefix of 7 bits."""
    if size < 127:
        return bytes((size,))
    encoded = bytearray((127,))
    rest = size - 127
    while rest >= 128:
        encoded.append(rest % 128 + 128)
        rest //= 128
    return bytes((*encoded, rest))
