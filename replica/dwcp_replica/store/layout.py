"""The format of the store's records: the kinds of records, and how their keys are built.

The whole state is one ordered map from bytes to bytes, whose items are called *records*. The first
byte of a record's key is its kind. The table lists that byte in hex, the rest of the key, and the
value.

    10  (nothing)                    KeyHead: revision, sizes, alarms (kv/head.py)
    11  key                          Live: the newest version of a key that exists
    12  key                          Tip: where a deleted key's history begins
    13  revision, place in it        Event: one change of a key, and its value before
    13  fe, revision, block in it    up to 32 small events of one revision
    13  ff, number of the block      up to 32 small events, see kv/event_log.py
    14  lease id                     StoredLease
    15  01, owner                    the number of leases that a client or a site owns
    15  02                           a Voter for each member that has voted on leases
    16  lease id, key                (nothing): a key attached to a lease
    17  01, id                       an Archive of the audit trail, see kv/archives.py
    17  02, id                       that Archive with its prepared part
    18  (nothing)                    settings for documents
    19  (nothing)                    Registry: how many documents there are and were
    19  a document's name            its Frontier: up to which its operations are deleted
    1a  member key                   Votes: for frontiers
    1b  revision, place in it        a list of deleted keys, see kv/pending_deletes.py
    1c  (nothing)                    Usage: only with sites, see sites/prefix_usage.py
    1d  (nothing)                    Disks: the members' reports, see kv/disks.py
    1e  name of a log, offset        a block of the audit trail, see trail_logs.py
    1e  fe, name of a log            its Extent. The name is: kind, site, 00, client, 00
    1f  (nothing), or "d"            the gateways' accounts: their version, and their data

Every value of a key is stored once: the newest in the Live record, and each older one in the event
that replaced it. Compaction therefore only has to delete the oldest events, in order.

*Finding an old version.* The version of a key at revision R is in the key's first event after R.
The events of a key form a list from the newest to the oldest. Each refers to the one before it, and
to another one further back. The latter is chosen as in Myers' skew-binary lists (1983), so any
event is found in O(log n) steps, and a new event needs at most one additional read.

Numbers have 8 bytes, big-endian. In signed numbers, the sign bit is inverted, so the bytes sort
like the numbers.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Struct

from dwcp.wire.constants import (
    LEASE_BYTES,
    MAX_KEY_BYTES,
    RECORD_OVERHEAD_BYTES,
    TOMBSTONE_BYTES,
    VERSION_OVERHEAD_BYTES,
)
from dwcp.wire.operations import KeyValue

KEY_HEAD: Final = b"\x10"
LIVE: Final = b"\x11"
DEAD: Final = b"\x12"
EVENT: Final = b"\x13"
LEASE: Final = b"\x14"
OWNED: Final = b"\x15\x01"
VOTERS: Final = b"\x15\x02"
ATTACHED: Final = b"\x16"
OUTLIVED: Final = ATTACHED
"""A flag, stored under the bare prefix. It is set once an append-only key outlives its lease."""
ARCHIVE: Final = b"\x17\x01"
PREPARED: Final = b"\x17\x02"
STRATEGIES: Final = b"\x18"
FRONTIER: Final = b"\x19"
VOTES: Final = b"\x1a"
PENDING: Final = b"\x1b"
USAGE: Final = b"\x1c"
DISKS: Final = b"\x1d"
TRAIL: Final = b"\x1e"
ACCOUNTS: Final = b"\x1f"

HISTORY: Final = (EVENT, DEAD)
"""The kinds of records that a compaction can delete."""
_UNCOUNTED: Final = (KEY_HEAD, VOTERS, VOTES, DISKS, PENDING, USAGE, TRAIL, ARCHIVE, PREPARED)

LAST: Final = 2**32
"""Higher than any position in a revision."""
FROM_KEY: Final = b"\0"
"""The `range_end` that means all keys from `key` on."""
NO_CHANGE: Final = "no_change"

Place = tuple[int, int, int]
"""(revision, position in the revision, number of earlier events of the key) of an event."""


class KeyVersion(Struct, frozen=True, array_like=True, gc=False):
    """One version of a key."""

    create_revision: int
    mod_revision: int
    version: int
    value: bytes
    lease: int


class Tip(Struct, frozen=True, array_like=True, gc=False):
    """The start of a key's list of events.

    `place` is the newest event, `jump` is that event's jump target, and `further` is the target's
    own.
    """

    place: Place
    jump: Place | None
    further: Place | None


class Live(Struct, frozen=True, array_like=True, gc=False):
    """An existing key."""

    now: KeyVersion
    tip: Tip


class Uncopied(Struct, array_like=True, gc=False):
    """A KeyVersion whose value points into the encoded record, which saves a copy."""

    create_revision: int
    mod_revision: int
    version: int
    value: memoryview
    lease: int


class Newest(Struct, array_like=True, gc=False):
    """A Live record without its tip, which takes most of the time to decode."""

    now: Uncopied


class Event(Struct, frozen=True, array_like=True, gc=False):
    """A change of one key. `previous` is the replaced version.

    `earlier` and `jump` refer to older events of the key. In the first event of a revision,
    `history` is the hash of everything before it.
    """

    key: bytes
    deleted: bool
    previous: KeyVersion | None
    earlier: Place | None
    jump: Place | None
    history: bytes


class StoredLease(Struct, frozen=True, array_like=True):
    """A lease of `ttl` seconds, which the client or site `owner` has granted.

    - `renewal`: the number of the latest renewal. The grant counts as a renewal.
    - `stamp_ms`: the cluster's time at that renewal.
    - `votes`: each member's latest vote on that renewal, as (sequence number, expired). If
      `expired` is False, the member only says that half of the time has passed.
    """

    ttl: int
    owner: bytes
    renewal: int
    stamp_ms: int
    votes: dict[bytes, tuple[int, bool]]


class Voter(Struct, frozen=True, array_like=True):
    """The state of one member's votes on leases, see kv/leases.py.

    - `sequence`, `first`: copied from the member's latest LeaseVote.
    - `since_ms`: when the member last restarted the timers of all leases.
    - `renewals`: the store's count of renewals at that vote.
    - `credits`: how many more leases the member could then report as (halfway, expired).
    """

    sequence: int
    first: int
    since_ms: int
    renewals: int = 0
    credits: tuple[int, int] = (0, 0)


_Shape = TypeVar("_Shape")
encode: Final[Callable[[Any], bytes]] = msgspec.msgpack.Encoder().encode


def decoder(shape: type[_Shape]) -> Callable[[bytes], _Shape]:
    """Make a decoder for our own records. Invalid data is a bug here, and may end the process."""
    return msgspec.msgpack.Decoder(shape).decode


def record_bytes(key: bytes, value: bytes | None) -> int:
    """The size of a record as it counts towards the quota, or 0 if there is no value.

    Members' votes and reports do not count. Otherwise one member could cause a compaction or
    NOSPACE.
    """
    if value is None:
        return 0
    kind = key[:1]
    size_bytes = RECORD_OVERHEAD_BYTES + 2 * len(key) + len(value)
    if kind == LIVE:
        return size_bytes + len(key) + TOMBSTONE_BYTES
    if kind == LEASE:
        return LEASE_BYTES
    return 0 if key.startswith(_UNCOUNTED) else size_bytes


def number(value: int) -> bytes:
    """Encode a number that is not negative."""
    return value.to_bytes(8, "big")


def signed(value: int) -> bytes:
    """Encode a signed 64-bit number."""
    return (value + 2**63).to_bytes(8, "big")


def decode_signed(data: bytes) -> int:
    """Decode a number that `signed` encoded."""
    return int.from_bytes(data, "big") - 2**63


event_key: Final[Callable[[int, int], bytes]] = partial(struct.Struct(">cQL").pack, EVENT)
"""The record key of an event, from its revision and its position in it."""
revision_block_key: Final[Callable[[int, int], bytes]] = partial(
    struct.Struct(">2sQL").pack, EVENT + b"\xfe"
)
"""The record key of a block of one revision's events, from the revision and its number in it."""
block_key: Final[Callable[[int], bytes]] = partial(struct.Struct(">2sQ").pack, EVENT + b"\xff")
"""The record key of a block of events, from its number. It sorts after all event keys."""


def event_place(key: bytes) -> tuple[int, int]:
    """Revision and position of the event with this record key."""
    return int.from_bytes(key[1:9], "big"), int.from_bytes(key[9:], "big")


def after(prefix: bytes) -> bytes:
    """The first record key after all keys with this prefix. The first byte must not be 255."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes((stem[-1] + 1,))


def bounds(kind: bytes, key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
    """Convert [key, range_end) into an interval of record keys. It is empty if high <= low."""
    if not range_end:
        return kind + clamped(key), kind + clamped(key + b"\0")
    high = after(kind) if range_end == FROM_KEY else kind + clamped(range_end)
    return kind + clamped(key), high


def clamped(key: bytes) -> bytes:
    """Shorten a very long bound of a range, without changing which stored keys are in the range."""
    return key if len(key) <= MAX_KEY_BYTES else key[:MAX_KEY_BYTES] + b"\0"


def key_value(key: bytes, version: KeyVersion) -> KeyValue:
    """Convert a version into the form that clients see."""
    return KeyValue(
        key,
        version.create_revision,
        version.mod_revision,
        version.version,
        version.value,
        version.lease,
    )


def stored_bytes(kv: KeyValue) -> int:
    """The size of one version, as it counts towards the size of an answer."""
    return len(kv.key) + len(kv.value) + VERSION_OVERHEAD_BYTES
