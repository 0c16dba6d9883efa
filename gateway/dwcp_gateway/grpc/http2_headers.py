"""Encodes, decodes and checks the header blocks of HTTP/2 (RFC 7541; RFC 9113, section 8)."""

from __future__ import annotations

import re
from typing import Final

import hpack
from hpack.huffman_table import decode_huffman

FIELDS_MAX: Final = 128
_REFERENCE_MASK, _NEW_VALUE_MASK = 0b0111_1111, 0b0011_1111
"""The index in the first byte of a field from the table, and of a new value for a name in it."""
_USUAL_FIELDS_MAX: Final = 16
"""The library limits the size of a header list, but only for the fields that it decodes."""
_TABLE_SIZE_UPDATE: Final = 0b001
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


def header_fields(decoder: hpack.Decoder, block: bytes) -> list[tuple[bytes, bytes]]:
    """Decode a header block. Raises hpack.HPACKError.

    A call with a deadline has a new `grpc-timeout` field, so its block is never the same. The
    library needs longer for such a block than we do for the rest of the call. So we decode the two
    usual kinds of field here (RFC 7541, sections 6.1 and 6.2.1), and leave the rest to it.
    """
    table, at, end = decoder.header_table, 0, len(block)
    known = table.get_by_index
    fields: list[tuple[bytes, bytes]] = []
    for _ in range(_USUAL_FIELDS_MAX):
        if at == end:
            return fields
        first, start = block[at], at + 1
        mask = _REFERENCE_MASK if first > _REFERENCE_MASK else _NEW_VALUE_MASK
        if (index := first & mask) == mask:
            if start == end or block[start] > 127:
                break
            index, start = index + block[start], start + 1
        if first > _REFERENCE_MASK:
            fields.append(known(index))
            at = start
            continue
        if first <= _NEW_VALUE_MASK or not index or start == end:
            break
        size = block[start] & 127
        if size == 127 or start + size >= end:
            break
        at = start + 1 + size
        name, value = known(index)[0], block[start + 1 : at]
        value = decode_huffman(value) if block[start] > 127 else value
        table.add(name, value)
        fields.append((name, value))
    if 0 < at < end and block[at] >> 5 == _TABLE_SIZE_UPDATE:
        raise hpack.HPACKDecodingError("the table's size can change only before the first field")
    return fields + list(decoder.decode(block[at:], raw=True))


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
