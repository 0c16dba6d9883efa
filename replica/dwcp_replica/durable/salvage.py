"""Reads everything that is still intact in a damaged log or state, for a recovery.

A member must never read its own log in this way: a skipped record may be a vote (wal.py). A
recovery needs no votes. It uses only what a quorum has certified, and starts a new cluster.
"""

from __future__ import annotations

import subprocess
import sys
import zlib
from collections.abc import Generator, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from dwcp_replica.durable import state_dump
from dwcp_replica.durable.pieces import Piece, PieceKind, damage, decode_pieces
from dwcp_replica.durable.segment import (
    FRAME_BYTES,
    HEADER_BYTES,
    SegmentError,
    SegmentHeader,
    frame_at,
)
from dwcp_runtime.files.atomic import PIECE_BYTES

REPAIRED_BYTES_MAX: Final = 16 * 1024
"""The work to find a flipped bit grows with the square of the size."""
REPAIRS_PER_SEGMENT_MAX: Final = 8


def within_one_bit(data: bytes) -> Iterator[bytes]:
    """Yield `data`, and then, if it is small, every variant in which one bit is flipped.

    The caller recognizes the original by a checksum or a signature. This repairs the small things
    that may have no second copy, but on which all other data depends.
    """
    yield data
    if len(data) > REPAIRED_BYTES_MAX:
        return
    for position, byte in enumerate(data):
        for bit in range(8):
            yield data[:position] + bytes((byte ^ (1 << bit),)) + data[position + 1 :]


def log_pieces(name: str, data: bytes) -> Iterator[Piece]:
    """Yield a segment's records, also those after damage. Raises ForeignDirectory."""
    header = _header_of(data)
    if header is None:
        yield damage(f"the header of {name} is damaged")
        return
    offset = HEADER_BYTES
    damaged_count = 0
    has_gap = False
    while 0 <= offset < len(data):
        payload = _payload_at(header, data, offset, repairs=False)
        if payload is None:
            damaged_count += 1
            if damaged_count <= REPAIRS_PER_SEGMENT_MAX:
                payload = _payload_at(header, data, offset, repairs=True)
        if payload is None:
            frame = frame_at(header, data, offset)
            offset = data.find(header.marker, offset + (FRAME_BYTES + frame.length if frame else 1))
            # An invalid last record is normal after a crash.
            has_gap = has_gap or offset != -1
        else:
            yield Piece("log", payload)
            offset += FRAME_BYTES + len(payload)
    if has_gap:
        yield damage(f"{name} has damaged records")


def _header_of(data: bytes) -> SegmentHeader | None:
    for variant in within_one_bit(data[:HEADER_BYTES]):
        with suppress(SegmentError):
            return SegmentHeader.decode(variant)
    return None


def _payload_at(header: SegmentHeader, data: bytes, offset: int, *, repairs: bool) -> bytes | None:
    def variants(start: int, size_bytes: int) -> Iterator[bytes]:
        stored = data[start : start + size_bytes]
        return within_one_bit(stored) if repairs else iter((stored,))

    for variant in variants(offset, FRAME_BYTES):
        frame = frame_at(header, variant, 0)
        if frame is None or offset + FRAME_BYTES + frame.length > len(data):
            continue
        for payload in variants(offset + FRAME_BYTES, frame.length):
            if zlib.crc32(payload, header.seed) == frame.crc:
                return payload
    return None


def state_pieces(directory: Path, *tables: PieceKind) -> Iterator[Piece]:
    """Yield these tables of the LMDB file in `directory`. Pieces may repeat. Raises OSError."""
    if (yield from _dump(directory, "up", *tables)):
        return
    yield damage("the state's file is damaged")
    # A scan ends at the damaged page, so approach that page from both ends of each table.
    for table in tables:
        if not (yield from _dump(directory, "down", table)):
            yield from _dump(directory, "up", table)


def _dump(directory: Path, direction: str, *tables: str) -> Generator[Piece, None, bool]:
    """Yield the pieces of these tables. Returns True if the scan reached their end."""
    command = [sys.executable, "-P", "-m", state_dump.__name__, str(directory), direction, *tables]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as child:  # noqa: S603 - our own module
        assert child.stdout is not None, "the output is a pipe"
        yield from decode_pieces(iter(partial(child.stdout.read, PIECE_BYTES), b""))
    return child.returncode == 0
