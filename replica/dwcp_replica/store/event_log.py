"""Stores the encoded events of the key space by their position: (revision, place in it).

Each record costs a path in the digest's trie and a write to LMDB, which together take longer than
the rest of a put. So from state format 2 on, the first events of 32 consecutive revisions share one
record, a *block*. Other events have a record each: large ones, the further ones of a revision, and
all that were written in format 1. A backup can bring those into a cluster of format 2.

    block: 33 offsets of 2 bytes | the events, one after the other

Event i of a block lies between the offsets i and i + 1. They are equal if the block lacks it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from heapq import merge
from itertools import pairwise
from typing import Final

from dwcp_replica.store.layout import block_key, event_key, event_place
from dwcp_replica.store.undo import UndoRecords

BLOCK_REVISIONS: Final = 32
SHARED_BYTES_MAX: Final = 1024
"""A larger event has its own record. Otherwise a write or a read would copy too much."""

Position = tuple[int, int]

_OFFSETS: Final = struct.Struct(f">{BLOCK_REVISIONS + 1}H")
_BOUNDS: Final = struct.Struct(">HH")
_EMPTY: Final = _OFFSETS.pack(*[_OFFSETS.size] * (BLOCK_REVISIONS + 1))


class EventLog:
    """The events in `records`. It writes new ones in `state_format`, and reads all formats."""

    def __init__(self, records: UndoRecords, state_format: int) -> None:
        self._records = records
        self._has_blocks = state_format >= 2

    def get(self, revision: int, sub: int) -> bytes | None:
        """Return the event at a position, or None."""
        number, slot = divmod(revision, BLOCK_REVISIONS)
        block = None if sub else self._records.get(block_key(number))
        return (block and _event_in(block, slot)) or self._records.get(event_key(revision, sub))

    def scan(self, start: Position, end: int) -> Iterator[tuple[Position, bytes]]:
        """Iterate over the events from `start` on, up to (not including) revision `end`."""
        records = self._records.scan(event_key(*start), event_key(end, 0))
        single = ((event_place(key), event) for key, event in records)
        return merge(self._shared(start[0] + bool(start[1]), end), single)

    def append(self, revision: int, sub: int, event: bytes) -> None:
        """Add an event after all others."""
        if sub or not self._has_blocks or len(event) > SHARED_BYTES_MAX:
            self._records.set(event_key(revision, sub), event)
            return
        number, slot = divmod(revision, BLOCK_REVISIONS)
        key = block_key(number)
        self._records.set(key, _extended(self._records.get(key) or _EMPTY, slot, (event,)))

    def records_for(self, revision: int, events: Sequence[bytes]) -> dict[bytes, bytes]:
        """The records that `append` would write for one event in each revision from this one on."""
        if not self._has_blocks:
            return {event_key(at, 0): event for at, event in enumerate(events, revision)}
        records: dict[bytes, bytes] = {}
        shared = list(events)
        for offset, event in enumerate(events):
            if len(event) > SHARED_BYTES_MAX:
                records[event_key(revision + offset, 0)], shared[offset] = event, b""
        number, slot = divmod(revision, BLOCK_REVISIONS)
        while shared:
            room, key = BLOCK_REVISIONS - slot, block_key(number)
            if any(part := shared[:room]):
                records[key] = _extended(self._records.get(key) or _EMPTY, slot, part)
            del shared[:room]
            number, slot = number + 1, 0
        return records

    def replace(self, changes: Mapping[Position, bytes]) -> None:
        """Replace existing events by smaller ones. Empty bytes delete an event."""
        blocks: dict[int, list[bytes]] = {}
        for (revision, sub), event in changes.items():
            number, slot = divmod(revision, BLOCK_REVISIONS)
            if number not in blocks:
                blocks[number] = self._load(number)
            if not sub and blocks[number][slot]:
                blocks[number][slot] = event
            else:
                self._store(event_key(revision, sub), event)
        for number, events in blocks.items():
            self._store(block_key(number), _extended(_EMPTY, 0, events) if any(events) else b"")

    def _shared(self, start: int, end: int) -> Iterator[tuple[Position, bytes]]:
        """The events in blocks, for the revisions in [start, end)."""
        low, high = block_key(start // BLOCK_REVISIONS), block_key(-(-end // BLOCK_REVISIONS))
        for key, block in self._records.scan(low, high):
            first = int.from_bytes(key[-8:], "big") * BLOCK_REVISIONS
            for revision in range(max(first, start), min(first + BLOCK_REVISIONS, end)):
                if event := _event_in(block, revision - first):
                    yield (revision, 0), event

    def _load(self, number: int) -> list[bytes]:
        block = self._records.get(block_key(number)) or _EMPTY
        return [block[start:end] for start, end in pairwise(_OFFSETS.unpack_from(block))]

    def _store(self, key: bytes, value: bytes) -> None:
        if value:
            self._records.set(key, value)
        else:
            self._records.remove(key)


def _event_in(block: bytes, slot: int) -> bytes:
    start, end = _BOUNDS.unpack_from(block, 2 * slot)
    return block[start:end]


def _extended(block: bytes, slot: int, events: Sequence[bytes]) -> bytes:
    """Add events to a block that has none from `slot` on."""
    offsets, end = [block[: 2 * slot + 2]], len(block)
    for event in events:
        end += len(event)
        offsets.append(end.to_bytes(2, "big"))
    unused = offsets[-1] * (BLOCK_REVISIONS - slot - len(events))
    return b"".join((*offsets, unused, block[_OFFSETS.size :], *events))
