"""Encodes and checks the header blocks of HTTP/2 (RFC 7541; RFC 9113, section 8)."""

from __future__ import annotations

import re
from typing import Final

FIELDS_MAX: Final = 128
_NAME: Final = re.compile(rb"[!-9;-@\[-~]{1,256}")
"""Visible characters, but no colon and no capital letter."""
_REQUIRED: Final = [b":method", b":path", b":scheme"]
_FOR_HTTP1: Final = frozenset(
    (b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade")
)
_valid_names: Final[set[tuple[bytes, ...]]] = set()
"""Clients send the same names in each call, so they are checked once."""
_VALID_NAMES_MAX: Final = 64


def header_block(*fields: tuple[bytes, bytes]) -> bytes:
    """Fields without compression (RFC 7541, section 6.2.2): the same bytes on every connection."""
    block = bytearray()
    for field in fields:
        block.append(0)
        for text in field:
            block += _length(len(text)) + text
    return bytes(block)


def is_request(fields: list[tuple[bytes, bytes]], headers: dict[bytes, bytes]) -> bool:
    """True if the fields are a well-formed request. `headers` has the same fields by name."""
    names = tuple(headers) if len(headers) == len(fields) else tuple(name for name, _ in fields)
    if names not in _valid_names:
        if not _are_request_names(names):
            return False
        if len(_valid_names) >= _VALID_NAMES_MAX:
            _valid_names.clear()
        _valid_names.add(names)
    length = headers.get(b"content-length", b"0")
    is_number = length.isdigit() and len(length) < 20
    return is_number and headers[b":path"] != b"" and headers.get(b"te", b"trailers") == b"trailers"


def _are_request_names(names: tuple[bytes, ...]) -> bool:
    count = sum(name.startswith(b":") for name in names)
    pseudo, others = sorted(names[:count]), names[count:]
    return (
        len(names) <= FIELDS_MAX
        and pseudo in (_REQUIRED, [b":authority", *_REQUIRED])
        and all(map(_NAME.fullmatch, others))
        and _FOR_HTTP1.isdisjoint(others)
    )


def _length(size: int) -> bytes:
    """RFC 7541, section 5.1, with a prefix of 7 bits."""
    if size < 127:
        return bytes((size,))
    encoded, rest = bytearray((127,)), size - 127
    while rest >= 128:
        encoded.append(rest % 128 + 128)
        rest //= 128
    return bytes((*encoded, rest))
