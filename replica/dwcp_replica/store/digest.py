"""A digest of the whole state: cheap to update, and able to show where two states differ.

Members compare this digest at *checkpoints*, which are agreed points in the log. The state is an
ordered map from bytes to bytes, whose items are called *records*.

The records are cut into *ranges* of consecutive keys. Each range has a *listing*: the sorted hashes
of its records. consensus/state_ranges.py defines how the digest covers them. A change replaces one
hash in one listing, and a listing has at most 512 hashes however many records there are. All
changes of a listing between two checkpoints share the cost of hashing and storing it.

*Bounds.* The digest also covers the bounds of the ranges. They move only in `rebalance`, which all
members call at the same checkpoints. Computing a digest or saving the state never moves them.
A state transfer and a backup carry the bounds with the records.

Bounds follow the sizes of the records, and not their hashes. So whichever keys a client chooses, a
range stays small enough for one message, and two neighbors together fill at least half a range.

The caller decides where ranges and listings are stored: in memory, or on disk, so that a restart
need not read the records. To find their differences, two replicas compare their hashes from the
root down and skip equal parts (Castro and Liskov 2002).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, NoReturn, Protocol

import msgspec

from dwcp.wire.constants import (
    MERGED_RANGE_PART,
    RANGE_SIZE_MAX,
    SIXTEENTHS,
    SPLIT_RANGE_SIXTEENTHS,
)
from dwcp.wire.signing import HASH_BYTES
from dwcp_replica.consensus import state_ranges
from dwcp_replica.consensus.state_ranges import (
    RangeTable,
    hashes_in,
    listing_hash,
    range_hash,
    record_hash,
    record_size,
)
from dwcp_runtime.wire.state import StateRange

HASH_EVERY: Final = 8192
"""Changes are hashed in groups of this size, so that the next checkpoint has less to do.

A record that changes again in the meantime is hashed only once.
"""
RANGE: Final = b"range/"
LISTING: Final = b"listing/"
"""A *node* is a stored range or listing. Its name is one of these prefixes and the lower bound."""

_WHOLE: Final = StateRange(b"", None, 0, 0, listing_hash(b""))
EMPTY: Final = RangeTable((_WHOLE,), (range_hash(_WHOLE),))
"""The table of a state without records."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(StateRange).decode


class DigestNodes(Protocol):
    """The storage of ranges and listings."""

    def get(self, name: bytes, /) -> bytes | None:
        """Return a node, or None."""
        ...

    def set(self, name: bytes, node: bytes | None) -> None:
        """Store a node, or remove it (None)."""
        ...

    def fail(self) -> NoReturn:
        """Raise an error: the disk has changed a record or a listing.

        Going on would end in a digest that no other member has.
        """
        ...


@dataclass(slots=True)
class _Pending:
    """Hashed changes that are not in their range's listing yet."""

    added: list[bytes] = field(default_factory=list)
    removed: list[bytes] = field(default_factory=list)
    size_bytes: int = 0


def load_table(nodes: Iterable[bytes]) -> RangeTable | None:
    """Decode all RANGE nodes, in the order of their names. Returns None if they are damaged."""
    ranges: list[StateRange] = []
    hashes: list[bytes] = []
    for node in nodes:
        hashes.append(node[:HASH_BYTES])
        if listing_hash(node[HASH_BYTES:]) != hashes[-1]:
            return None
        ranges.append(_decode(node[HASH_BYTES:]))
    if not ranges:
        return EMPTY
    lows = [range_.low for range_ in ranges]
    highs = [range_.high for range_ in ranges]
    # Each range must begin where the previous one ends, and together they must cover all keys.
    is_complete = [b"", *highs] == [*lows, None]
    return RangeTable(ranges, hashes) if is_complete else None


def _separator(below: bytes, key: bytes) -> bytes:
    """The shortest beginning of `key` that is above `below`."""
    return key[: bisect_right(range(len(key)), below, key=lambda length: key[:length])]


class RangeDigest:
    """The ranges of a set of records, which `get` and `scan` read.

    Call `will_change` before each change of the records, and `flush` before any other method.
    """

    def __init__(
        self,
        get: Callable[[bytes], bytes | None],
        scan: Callable[[bytes, bytes | None], Iterator[tuple[bytes, bytes]]],
        nodes: DigestNodes,
        table: RangeTable,
    ) -> None:
        self._get = get
        self._scan = scan
        self._nodes = nodes
        self._ranges = list(table.ranges)
        self._hashes = list(table.hashes)
        self._lows = [range_.low for range_ in table.ranges]
        self._table: RangeTable | None = table
        self._unhashed: dict[bytes, _Pending] = {}
        """The keys whose old record is in `removed`, and whose new one is not in `added` yet."""
        self._pending: defaultdict[int, _Pending] = defaultdict(_Pending)
        """The changes of each range, by its position in `_ranges`."""

    # --- changes ---------------------------------------------------------------------------------

    def will_change(self, keys: Iterable[bytes]) -> None:
        """Note that these records are about to be set or removed."""
        if len(self._unhashed) >= HASH_EVERY:
            self._hash_changes()
        unhashed = self._unhashed
        get = self._get
        lows = self._lows
        for key in keys:
            if key not in unhashed:
                pending = self._pending[bisect_right(lows, key) - 1]
                unhashed[key] = pending
                if (old := get(key)) is not None:
                    pending.removed.append(record_hash(key, old))
                    pending.size_bytes -= record_size(key, old)

    def _hash_changes(self) -> None:
        for key, pending in self._unhashed.items():
            if (value := self._get(key)) is not None:
                pending.added.append(record_hash(key, value))
                pending.size_bytes += record_size(key, value)
        self._unhashed.clear()

    def flush(self) -> None:
        """Bring the ranges up to date with all changes."""
        self._hash_changes()
        while self._pending:
            at, pending = self._pending.popitem()
            old = self._ranges[at]
            listing = self._edited(old, pending.added, pending.removed)
            self._put(at, old.low, old.high, old.size_bytes + pending.size_bytes, listing)

    def _edited(self, range_: StateRange, added: list[bytes], removed: list[bytes]) -> bytes:
        """A range's listing with these changes."""
        hashes = hashes_in(self._checked_listing(range_))
        if len(added) > len(hashes) // 8:
            hashes += added
            hashes.sort()
        else:
            for hash_ in added:
                hashes.insert(bisect_left(hashes, hash_), hash_)
        for hash_ in sorted(removed, reverse=True):
            at = bisect_left(hashes, hash_)
            if at == len(hashes) or hashes.pop(at) != hash_:
                self._nodes.fail()
        return b"".join(hashes)

    # --- state_tree.RangeReader ------------------------------------------------------------------

    def table(self) -> RangeTable:
        """Return all ranges with their hashes. Later changes do not affect the result."""
        if self._table is None:
            self._table = RangeTable(tuple(self._ranges), tuple(self._hashes))
        return self._table

    def listing(self, range_: StateRange) -> bytes:
        """Return the sorted hashes of a range's records, joined together."""
        return self._nodes.get(LISTING + range_.low) or b""

    def _checked_listing(self, range_: StateRange) -> bytes:
        listing = self.listing(range_)
        if listing_hash(listing) != range_.listing:
            self._nodes.fail()
        return listing

    def records_in(self, range_: StateRange) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the keys and values in a range."""
        return self._scan(range_.low, range_.high)

    # --- bounds ----------------------------------------------------------------------------------

    def rebalance(self) -> None:
        """Split the ranges that are too large, and merge small neighbors."""
        ranges = self._ranges
        merged_size_max = RANGE_SIZE_MAX // MERGED_RANGE_PART
        large = [
            at
            for at, range_ in enumerate(ranges)
            if range_.size_bytes > RANGE_SIZE_MAX and range_.count > 1
        ]
        for at in reversed(large):
            self._split(at)
        sizes = pairwise([range_.size_bytes for range_ in ranges])
        small = [at for at, (left, right) in enumerate(sizes) if left + right <= merged_size_max]
        for at in reversed(small):
            if ranges[at].size_bytes + ranges[at + 1].size_bytes <= merged_size_max:
                self._merge(at, at + 2)

    def repair(self, range_: StateRange) -> None:
        """Make a range describe the records that it really has, after the disk has changed them."""
        records = list(self.records_in(range_))
        size_bytes = sum(record_size(key, value) for key, value in records)
        at = bisect_left(self._lows, range_.low)
        self._put(at, range_.low, range_.high, size_bytes, state_ranges.listing_of(records))

    def cut(self, bound: bytes) -> None:
        """Let a range begin at this key. It reads the records from there to the next bound."""
        at = bisect_right(self._lows, bound) - 1
        old = self._ranges[at]
        if old.low == bound:
            return
        moved = []
        size_bytes = 0
        for key, value in self._scan(bound, old.high):
            moved.append(record_hash(key, value))
            size_bytes += record_size(key, value)
        self._put(at, old.low, bound, old.size_bytes - size_bytes, self._edited(old, [], moved))
        self._insert(at + 1, bound, old.high, size_bytes, b"".join(sorted(moved)))

    def align(self, ranges: Sequence[StateRange]) -> list[StateRange]:
        """Adopt the bounds of another replica's ranges. Returns our ranges with those bounds."""
        if (end := ranges[-1].high) is not None:
            self.cut(end)
        aligned = []
        for wanted in reversed(ranges):  # backwards, no record is read twice
            self.cut(wanted.low)
            at = bisect_left(self._lows, wanted.low)
            high = wanted.high
            self._merge(at, len(self._lows) if high is None else bisect_left(self._lows, high))
            aligned.append(self._ranges[at])
        return aligned[::-1]

    def _split(self, at: int) -> None:
        """Cut a range into about equal parts that have room to grow."""
        old = self._ranges[at]
        pieces = old.size_bytes * SIXTEENTHS // (SPLIT_RANGE_SIXTEENTHS * RANGE_SIZE_MAX) + 1
        aim_bytes = old.size_bytes // pieces
        hashes: list[bytes] = []
        low = old.low
        previous = b""
        start = 0
        size_bytes = 0
        for key, value in self._scan(old.low, old.high):
            more_bytes = record_size(key, value)
            if size_bytes and (size_bytes > aim_bytes or size_bytes + more_bytes > RANGE_SIZE_MAX):
                bound = _separator(previous, key)
                self._insert(at, low, bound, size_bytes, b"".join(sorted(hashes[start:])))
                at = at + 1
                low = bound
                start = len(hashes)
                size_bytes = 0
            hashes.append(record_hash(key, value))
            previous = key
            size_bytes = size_bytes + more_bytes
        self._put(at, low, old.high, size_bytes, b"".join(sorted(hashes[start:])))
        if listing_hash(b"".join(sorted(hashes))) != old.listing:
            self._nodes.fail()

    def _merge(self, start: int, stop: int) -> None:
        """Merge the ranges at the positions [start, stop) into one."""
        old = self._ranges[start:stop]
        if len(old) == 1:
            return
        listing = b"".join(sorted(hashes_in(b"".join(map(self._checked_listing, old)))))
        for range_ in old[1:]:
            self._nodes.set(RANGE + range_.low, None)
            self._nodes.set(LISTING + range_.low, None)
        for column in (self._ranges, self._hashes, self._lows):
            del column[start + 1 : stop]
        self._put(
            start, old[0].low, old[-1].high, sum(range_.size_bytes for range_ in old), listing
        )

    def _insert(
        self, at: int, low: bytes, high: bytes | None, size_bytes: int, listing: bytes
    ) -> None:
        self._ranges.insert(at, _WHOLE)
        self._hashes.insert(at, b"")
        self._lows.insert(at, low)
        self._put(at, low, high, size_bytes, listing)

    def _put(
        self, at: int, low: bytes, high: bytes | None, size_bytes: int, listing: bytes
    ) -> None:
        new = StateRange(low, high, len(listing) // HASH_BYTES, size_bytes, listing_hash(listing))
        hash_ = range_hash(new)
        self._ranges[at] = new
        self._hashes[at] = hash_
        self._lows[at] = low
        self._nodes.set(RANGE + low, hash_ + _encode(new))
        self._nodes.set(LISTING + low, listing)
        self._table = None
