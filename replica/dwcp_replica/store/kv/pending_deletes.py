"""Large deletes: they take effect at one revision, and later log entries do the work in slices.

To delete a key is to remove its Live record, and to write an event and a tombstone. For many keys
at once, this would stop every member for seconds, and keep all their values in memory. So a large
delete only writes *lists* of its keys. A list has the position of its first key's event, and the
other keys follow in order. The listed keys are *pending*: their Live records are still there.

`KeyRecords` shows the records as if the work were done. It hides the Live and attachment records
of pending keys, and derives their events and tombstones from the Live records. So reads, watches
and writes need not know about pending keys. Only the quota does: they count as data.

To *finish* a key is to really change its records. Each log entry finishes a slice of the oldest
pending keys. A key is also finished before it is written again, and before its event is compacted.
All of this follows from the log, and the lists are replicated state. So members have the same
digest after each entry, and a restart, a state transfer or a restore continues the work.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from heapq import merge
from itertools import filterfalse, islice
from typing import Any, Final, TypeVar

from sortedcontainers import SortedDict, SortedList

from dwcp_replica.store.kv.event_log import EventLog, Position
from dwcp_replica.store.kv.fast_put import jumps
from dwcp_replica.store.layout import (
    ATTACHED,
    DEAD,
    EVENT,
    LIVE,
    PENDING,
    Live,
    after,
    decoder,
    encode,
    event_key,
    event_place,
    signed,
)
from dwcp_replica.store.meter import SCANNED_KEY_BYTES_PER_UNIT, UNLIMITED, WRITE_UNITS, Meter
from dwcp_replica.store.undo import UndoRecords

LIST_KEYS_MAX: Final = 128
LIST_BYTES_MAX: Final = 16 * 1024
"""A list ends once its keys have this size, because finishing one key writes the whole list."""
SLICE_KEYS_MAX: Final = 2048
SLICE_BYTES_MAX: Final = 4 * 1024**2
SHORT_SLICES_PER_SLICE: Final = 4
"""An entry with requests finishes only a short slice, because its clients wait."""
KEY_BYTE_WEIGHT: Final = 8
"""Towards the size of a slice, a byte of a key counts as much as this many bytes of a value."""
PASSED_MAX: Final = 8
"""A scan passes this many hidden records in a row. Then it jumps to the end of their gap."""
CUTS_MAX: Final = 4096
"""After a larger undo, all gaps are forgotten."""

_KEY_STARTS: Final = {LIVE: 1, DEAD: 1, ATTACHED: 9}
"""Where the key starts in the record keys that belong to it."""
_EVENT_KEY_BYTES: Final = len(event_key(0, 0))
_Item = TypeVar("_Item", bound=bytes | tuple[bytes, bytes])
_decode_live = decoder(Live)
_decode_list = decoder(list[bytes])


class _Gaps:
    """Intervals of record keys that are known to contain no visible record.

    A scan pays only for the first hidden records of a gap, so it must not pass the others again.
    This is only a cache: results and their cost are the same without it.
    """

    def __init__(self) -> None:
        self._edges: list[bytes] = []
        """The start and the end of each gap, ascending."""

    def mark(self, low: bytes, high: bytes, *, is_gap: bool) -> None:
        """Make [low, high) part of a gap, or of none."""
        start, end = bisect_left(self._edges, low), bisect_right(self._edges, high)
        self._edges[start:end] = [
            edge for edge, at in ((low, start), (high, end)) if at % 2 != is_gap
        ]

    def around(self, key: bytes) -> tuple[bytes, bytes, bool]:
        """The gap with this record key and True, or its kind's space between two gaps and False."""
        at, kind = bisect_right(self._edges, key), key[:1]
        low = max([kind, *self._edges[max(0, at - 1) : at]])
        return low, min([after(kind), *self._edges[at : at + 1]]), at % 2 == 1


class KeyRecords:
    """The records of the key space, as they will be when no key is pending (records.Records).

    A scan must stay within one kind of record. After `records` were undone, call `undone`.
    """

    def __init__(self, records: UndoRecords, meter: Meter) -> None:
        self._records = records
        self._meter = meter
        self._event_log = EventLog(records)
        self._lists: Any = SortedDict()
        """The lists by their record keys. Empty bytes stand for a finished key."""
        self._pending: dict[bytes, bytes] = {}
        """For each pending key, the record key of its list."""
        self._order: Any = None
        """The pending keys in order, once a read of an old revision has needed them."""
        self._gaps = _Gaps()
        self.digest = records.digest
        stored = records.scan(PENDING, after(PENDING))
        self._remember({name: _decode_list(data) for name, data in stored})

    @property
    def has_pending(self) -> bool:
        """True while some keys are pending."""
        return bool(self._pending)

    @property
    def pending_count(self) -> int:
        """The number of pending keys."""
        return len(self._pending)

    # --- reading -------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """See Reading."""
        if self._pending:
            if self._is_pending(key):
                return self._tombstone(key[1:]) if key.startswith(DEAD) else None
            if key.startswith(EVENT) and len(key) == _EVENT_KEY_BYTES:
                position = event_place(key)
                if deleted := self._key_at(position):
                    return _event(deleted, self._live(deleted))
        return self._records.get(key)

    def scan(
        self, low: bytes, high: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """See Reading. Events can only be read in ascending order."""
        if not self._pending:
            return self._records.scan(low, high, reverse=reverse)
        kind = low[:1]
        high = after(kind) if high is None else high
        if kind in (LIVE, ATTACHED):
            return self._visible(self._records.scan, low, high, reverse=reverse)
        stored = self._records.scan(low, high, reverse=reverse)
        if kind == DEAD and low < high:
            end = high[1:] if high.startswith(DEAD) else None
            if self._order is None:
                self._order = SortedList(self._pending)
            keys = self._order.irange(low[1:], end, inclusive=(True, False), reverse=reverse)
            derived = ((DEAD + key, self._tombstone(key)) for key in keys)
            return merge(stored, derived, reverse=reverse)
        if kind == EVENT and len(low) == _EVENT_KEY_BYTES:
            assert not reverse, "events are read in order"
            return merge(stored, self._events(low, high))
        return stored

    def keys(self, low: bytes, high: bytes) -> Iterator[bytes]:
        """See Reading."""
        if self._pending and low.startswith((LIVE, ATTACHED)):
            return self._visible(self._records.keys, low, high)
        if self._pending and low.startswith((DEAD, EVENT)):
            return (key for key, _ in self.scan(low, high))
        return self._records.keys(low, high)

    def _is_pending(self, record_key: bytes) -> bool:
        start = _KEY_STARTS.get(record_key[:1])
        return start is not None and record_key[start:] in self._pending

    def _visible(
        self, read: Callable[..., Iterator[_Item]], low: bytes, high: bytes, **order: bool
    ) -> Iterator[_Item]:
        """What `read` returns of Live or attachment records, without the hidden ones."""
        start, pending = _KEY_STARTS[low[:1]], self._pending
        passed = 0
        while low < high:
            for item in read(low, high, **order):
                key = item if isinstance(item, bytes) else item[0]
                if key[start:] not in pending:
                    passed = 0
                    yield item
                    continue
                if passed <= PASSED_MAX:  # every member reads these, whatever gaps it knows
                    self._meter.charge(len(key) // SCANNED_KEY_BYTES_PER_UNIT)
                if (passed := passed + 1) > PASSED_MAX:
                    break
            else:
                return
            gap = self._gap_around(key)
            low, high = (low, gap[0]) if order.get("reverse") else (gap[1], high)

    def _gap_around(self, hidden: bytes) -> tuple[bytes, bytes]:
        low, high, is_gap = self._gaps.around(hidden)
        if not is_gap:
            earlier = (key for key, _ in self._records.scan(low, hidden, reverse=True))
            low = next((key + b"\0" for key in earlier if not self._is_pending(key)), low)
            later = self._records.keys(hidden, high)
            high = next((key for key in later if not self._is_pending(key)), high)
            self._gaps.mark(low, high, is_gap=True)
            low, high, _ = self._gaps.around(hidden)
        return low, high

    def _live(self, key: bytes) -> Live:
        data = self._records.get(LIVE + key)
        assert data is not None, "a pending key has its record"
        self._meter.charge(len(key) // SCANNED_KEY_BYTES_PER_UNIT, len(data))
        return _decode_live(data)

    def _position(self, key: bytes) -> Position:
        name = self._pending[key]
        revision, first = event_place(name)
        return revision, first + self._lists[name].index(key)

    def _key_at(self, position: Position) -> bytes:
        """The pending key whose event has this position, or empty bytes."""
        if at := self._lists.bisect_right(_list_name(position)):
            name, keys = self._lists.peekitem(at - 1)
            revision, first = event_place(name)
            if revision == position[0] and position[1] - first < len(keys):
                return bytes(keys[position[1] - first])
        return b""

    def _tombstone(self, key: bytes) -> bytes:
        tip = self._live(key).tip
        return encode(((*self._position(key), tip.place[2] + 1), *jumps(tip, self._event_log.get)))

    def _listed(self, start: bytes) -> Iterator[tuple[Position, bytes]]:
        """The pending keys in the order of their events, from the list that reaches `start` on."""
        for name in self._lists.islice(max(0, self._lists.bisect_right(start) - 1)):
            revision, first = event_place(name)
            for sub, key in enumerate(self._lists[name], first):
                if key:
                    yield (revision, sub), key

    def _events(self, low: bytes, high: bytes) -> Iterator[tuple[bytes, bytes]]:
        for position, key in self._listed(PENDING + low[1:]):
            if (record_key := event_key(*position)) >= high:
                return
            if record_key >= low:
                yield record_key, _event(key, self._live(key))

    # --- writing -------------------------------------------------------------------------------

    def set(self, key: bytes, value: bytes) -> None:
        """See Records."""
        if self._pending:
            self._before_write(key)
        self._records.set(key, value)

    def update(self, changes: Mapping[bytes, bytes | None]) -> None:
        """See Records."""
        if self._pending:
            for key in changes:
                self._before_write(key)
        self._records.update(changes)

    def remove(self, key: bytes) -> None:
        """See Records."""
        if self._pending:
            self._before_write(key)
        self._records.remove(key)

    def _before_write(self, record_key: bytes) -> None:
        if self._is_pending(record_key):
            key = record_key[_KEY_STARTS[record_key[:1]] :]
            with self._meter.exempt():  # the same write would fit its budget a moment later
                size_bytes = self._finish([(self._position(key), key)])
                self._meter.charge(WRITE_UNITS, written_bytes=size_bytes)
        self._gaps.mark(record_key, record_key + b"\0", is_gap=False)

    def delete_later(self, keys: Sequence[bytes], position: Position) -> None:
        """Make existing keys pending. The first event gets `position`, and the others follow."""
        lists: dict[bytes, list[bytes]] = {}
        start = 0
        while start < len(keys):
            part = list(keys[start : start + LIST_KEYS_MAX])
            del part[1 + LIST_BYTES_MAX // max(map(len, part)) :]
            lists[_list_name((position[0], position[1] + start))] = part
            start += len(part)
        self._store(lists)

    def note_gap(self, low: bytes, high: bytes) -> None:
        """Note that all keys between these Live record keys were just deleted."""
        if self._pending and low < high:
            self._gaps.mark(low, high, is_gap=True)

    def finish_slice(self, *, is_short: bool = False) -> None:
        """Finish the oldest pending keys."""
        parts = SHORT_SLICES_PER_SLICE if is_short else 1
        listed = islice(self._listed(PENDING), max(1, SLICE_KEYS_MAX // parts))
        self._finish(listed, SLICE_BYTES_MAX // parts)

    def finish_events(self, positions: Iterable[Position]) -> None:
        """Finish the keys whose events have these positions."""
        if self._pending:
            self._finish([(at, key) for at in positions if (key := self._key_at(at))])

    def _finish(self, listed: Iterable[tuple[Position, bytes]], bytes_max: int = UNLIMITED) -> int:
        """Finish keys, until their size is `bytes_max`. Returns their size."""
        get, event_at, pending = self._records.get, self._event_log.get, self._pending
        removed: dict[bytes, bytes] = {}
        tombstones: dict[bytes, bytes] = {}
        events: dict[Position, bytes] = {}
        lists: dict[bytes, list[bytes]] = {}
        name, keys, first, size_bytes = b"", [b""], 0, 0
        for position, key in listed:
            record_key = LIVE + key
            data = removed[record_key] = get(record_key) or b""
            live = _decode_live(data)
            now, tip = live.now, live.tip
            jump, further = jumps(tip, event_at)
            events[position] = encode((key, True, now, tip.place, jump, b""))
            tombstones[DEAD + key] = encode(((*position, tip.place[2] + 1), jump, further))
            if now.lease:
                removed[ATTACHED + signed(now.lease) + key] = b""
            if pending[key] != name:
                name = pending[key]
                keys, first = lists.setdefault(name, self._lists[name].copy()), event_place(name)[1]
            keys[position[1] - first] = b""
            size_bytes += KEY_BYTE_WEIGHT * len(key) + len(data)
            if size_bytes >= bytes_max:
                break
        if events:
            self._store(lists)
            self._event_log.insert(events)
            self._records.move_to_history(removed, tombstones)
        return size_bytes

    def _store(self, lists: dict[bytes, list[bytes]]) -> None:
        # The records come first: after an exception, `undone` repairs only the lists that they had.
        for name, keys in lists.items():
            if any(keys):
                self._records.set(name, encode(keys))
            else:
                self._records.remove(name)
        self._remember(lists)

    def _remember(self, lists: dict[bytes, list[bytes]]) -> list[bytes]:
        """Bring the copy in memory up to date. Returns the keys that have joined or left a list."""
        left: list[bytes] = []
        joined: dict[bytes, bytes] = {}
        for name, keys in lists.items():
            before = {b"", *self._lists.pop(name, ())}
            left += before.difference(keys, (b"",))
            joined.update(dict.fromkeys(filterfalse(before.__contains__, keys), name))
            if any(keys):
                self._lists[name] = keys
        for key in left:
            self._pending.pop(key, None)
        self._pending.update(joined)
        if not self._pending:
            self._gaps, self._order, self._pending = _Gaps(), None, {}  # a dict never shrinks
        elif self._order is not None:
            for key in left:
                self._order.discard(key)
            self._order.update(joined)
        return [*left, *joined]

    def undone(self, restored: Mapping[bytes, bytes | None]) -> Mapping[bytes, bytes | None]:
        """Follow an undo. Returns the Live records that may have changed, as `get` shows them."""
        lists = {
            name: [] if data is None else _decode_list(data)
            for name, data in restored.items()
            if name.startswith(PENDING)
        }
        if not (lists or self._pending):
            return restored
        changed = [*restored, *(LIVE + key for key in self._remember(lists))]
        shown = {key: self.get(key) for key in changed if key.startswith(LIVE)}
        if len(shown) > CUTS_MAX:
            self._gaps = _Gaps()
            return shown
        for key, data in shown.items():
            if data is not None:
                attached = ATTACHED + signed(_decode_live(data).now.lease) + key[1:]
                for visible in (key, attached):
                    self._gaps.mark(visible, visible + b"\0", is_gap=False)
        return shown


def _list_name(position: Position) -> bytes:
    return PENDING + event_key(*position)[1:]


def _event(key: bytes, live: Live) -> bytes:
    """Encode the Event that deletes a key. It is never the first of its revision."""
    jump, _ = jumps(live.tip, _no_event)
    return encode((key, True, live.now, live.tip.place, jump, b""))


def _no_event(_revision: int, _sub: int) -> None:
    """Only a tombstone's second jump needs an older event."""
