"""A fast path for plain puts, which are most of what clients send.

A run of plain puts takes a quarter of the time of as many calls of `Mvcc.put`, because all records
are written together at the end. The stored bytes are the same:
tests/replica/store/kv/test_fast_put.py compares both ways. The structs Version, Event, Live and Tip
of layout.py are written as tuples here. Their encoding is the same, and tuples are faster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import sha256
from typing import Final

from dwcp.wire.operations import MAX_KEY_BYTES, Operation, PutRequest
from dwcp_replica.store.kv.event_log import EventLog
from dwcp_replica.store.kv.head import KeyHead
from dwcp_replica.store.kv.index import KeyIndex
from dwcp_replica.store.layout import (
    DEAD,
    LIVE,
    Event,
    Live,
    Place,
    Tip,
    decoder,
    encode,
)
from dwcp_replica.store.meter import WRITE_UNITS, WRITTEN_BYTES_PER_UNIT, WRITTEN_KEY_BYTES_PER_UNIT
from dwcp_replica.store.records import Records

PUT_BYTES_MAX: Final = 1024
"""A put adds at most this much to the size, besides its value and four copies of its key."""

_DELETED: Final = False
_decode_live = decoder(Live)
_decode_event = decoder(Event)


def put_run(
    head: KeyHead,
    records: Records,
    event_log: EventLog,
    index: KeyIndex,
    operations: Iterable[Operation],
    free_bytes: int,
    budget: int,
) -> tuple[list[bytes], int]:
    """Execute the plain puts at the beginning of `operations`, each in its own revision.

    Returns their keys and their cost (meter.py). The run ends before an operation that is not a
    put, is invalid, may exceed `free_bytes` or the budget, has a lease, or needs the old value,
    and before a put to a key that was deleted before.
    """
    get, written = records.get, dict[bytes, bytes]()
    revision, history, done = head.revision, head.history, []
    first = revision + 1
    events: list[bytes] = []
    created: list[bytes] = []
    left_bytes, used = free_bytes, 0

    def event_at(revision: int, sub: int) -> bytes | None:
        return events[revision - first] if revision >= first else event_log.get(revision, sub)

    for put in operations:
        if type(put) is not PutRequest or put.lease or put.prev_kv:
            break
        key, value = put.key, put.value
        size_bytes = 4 * len(key) + len(value) + PUT_BYTES_MAX
        if put.ignore_value or put.ignore_lease or size_bytes > left_bytes:
            break
        if not 0 < len(key) <= MAX_KEY_BYTES:
            break
        live_key = LIVE + key
        data = written.get(live_key) or get(live_key)
        cost = WRITE_UNITS + (len(value) + len(data or b"")) // WRITTEN_BYTES_PER_UNIT
        cost += len(key) // WRITTEN_KEY_BYTES_PER_UNIT
        if used + cost > budget:
            break
        revision += 1
        event: tuple[object, ...]
        if data is not None:
            live = _decode_live(data)
            before, tip = live.now, live.tip
            if before.lease:
                break
            now = (before.create_revision, revision, before.version + 1, value, 0)
            jump, further = jumps(tip, event_at)
            place = (revision, 0, tip.place[2] + 1)
            event = (key, _DELETED, before, tip.place, jump, history)
        elif get(DEAD + key) is not None:
            break
        else:
            now = (revision, revision, 1, value, 0)
            place, jump, further = (revision, 0, 0), None, None
            event = (key, _DELETED, None, None, None, history)
            created.append(live_key)
        events.append(encode(event))
        written[live_key] = encode((now, (place, jump, further)))
        history = sha256(history + encode((key, now))).digest()
        left_bytes -= size_bytes
        used += cost
        done.append(key)
    if done:
        head.add_revisions(len(done), history)
        head.note_key(max(map(len, done)))
        records.update(written | event_log.records_for(first, events))
        index.added(created)
    return done, used


def jumps(
    tip: Tip | None, event_at: Callable[[int, int], bytes | None]
) -> tuple[Place | None, Place | None]:
    """Compute the two jump pointers of an event that follows `tip` (Myers 1983)."""
    if tip is None:
        return None, None
    near, far = tip.jump, tip.further
    if near is None or far is None or tip.place[2] - near[2] != near[2] - far[2]:
        return tip.place, near
    data = event_at(far[0], far[1])
    return far, None if data is None else _decode_event(data).jump
