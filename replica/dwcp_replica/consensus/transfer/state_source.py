"""Sends the state at a stable checkpoint to other replicas, in parts. See state_transfer.py."""

from __future__ import annotations

from typing import Final

from dwcp.wire.signing import HASH_BYTES
from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.state_ranges import hashes_in, listing_hash, page_span, record_hash
from dwcp_replica.consensus.state_tree import RangeReader
from dwcp_runtime.wire.state import (
    FetchState,
    RangeRecords,
    StableCheckpoint,
    StateChunk,
    StatePage,
    WantedRange,
)

PARTS_AT_ONCE: Final = 32
"""The maximum number of pages and ranges in one request."""
CHUNK_BYTES: Final = 1024 * 1024
"""After an answer has reached this cost, nothing is added to it."""
READ_PER_SENT_BYTE: Final = 8
"""Reading this much of a range's size counts as sending one byte."""
RANGE_BYTES: Final = 64
"""The size of a range in a page, without its bounds."""


def show_checkpoint(core: Core, to: int) -> None:
    """Send the stable checkpoint, if its entry's body is here."""
    if core.checkpoints.stable is None:
        return
    body = core.log.body_at(core.checkpoints.low)
    if body is not None and core.afford(to, len(body) + 1024):
        core.out.send(to, StableCheckpoint(core.checkpoints.stable, body))


def on_fetch_state(core: Core, sender: int, message: FetchState) -> None:
    """Send parts of the state at a checkpoint, as many as fit into one answer."""
    index = message.index
    if not core.execution.shows_state:
        return
    if not core.execution.state.holds(index):
        return
    state = core.execution.state.shown(index)
    count = len(state.table().ranges)
    numbers = [page_span(number).start for number in message.pages]
    if any(number >= count for number in (*numbers, *(wanted.number for wanted in message.ranges))):
        core.out.refuse(sender, message, "place")
        return
    # Reading the state costs more than asking for it. A peer that has used up its allowance is
    # turned away before the work is done, or it could keep this member's disk busy.
    if not core.afford(sender, 0):
        return
    chunk, size = build_chunk(state, message)
    # The first copy of the state is free, so that only the hardware limits an honest transfer.
    is_first = core.peers.note_ranges(sender, {part.number for part in chunk.ranges})
    if is_first:
        core.out.note_progress()
    if (is_first or core.afford(sender, size)) and (chunk.root or chunk.pages or chunk.ranges):
        core.out.send(sender, chunk)


def build_chunk(state: RangeReader, message: FetchState) -> tuple[StateChunk, int]:
    """Collect an answer. Also returns what it costs, in bytes."""
    table = state.table()
    root = table.root if message.root else b""
    size = len(root)
    pages: list[StatePage] = []
    parts: list[RangeRecords] = []
    for number in message.pages[:PARTS_AT_ONCE]:
        if size < CHUNK_BYTES:
            ranges = tuple(table.ranges[page_span(number)])
            pages.append(StatePage(number, ranges))
            size += sum(
                RANGE_BYTES + len(key_range.low) + len(key_range.high or b"")
                for key_range in ranges
            )
    for wanted in message.ranges[:PARTS_AT_ONCE]:
        if size >= CHUNK_BYTES:
            break
        # Records that are read and left out count too. A liar could otherwise claim to know most of
        # a range, which costs much to read and little to send.
        size += HASH_BYTES + table.ranges[wanted.number].size_bytes // READ_PER_SENT_BYTE
        if (part := range_records(state, wanted)) is not None:
            parts.append(part)
            size += len(part.listing) + sum(len(key) + len(value) for key, value in part.records)
    return StateChunk(message.index, message.state, root, tuple(pages), tuple(parts)), size


def range_records(state: RangeReader, wanted: WantedRange) -> RangeRecords | None:
    """The records of a range that the peer lacks, or None if this member's disk damaged them."""
    range_ = state.table().ranges[wanted.number]
    by_hash = {record_hash(*record): record for record in state.records_in(range_)}
    hashes = sorted(by_hash)
    known = set(hashes_in(wanted.known))
    listing = b"".join(hashes)
    if listing_hash(listing) != range_.listing:
        return None
    records = tuple(by_hash[hash_] for hash_ in hashes if hash_ not in known)
    return RangeRecords(wanted.number, listing, records)
