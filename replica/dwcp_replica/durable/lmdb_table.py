"""An ordered table in LMDB whose keys can have any length. LMDB itself allows 511 bytes.

The replicated state (lmdb_file.py) is stored in such tables.

A key of up to 510 bytes is stored as it is. A longer key is cut into segments, like a path in a
directory tree. The first segment is stored among the short keys. Each later segment is stored in a
second database, prefixed with the SHA-256 hash of all earlier segments. Entries with the same hash
form a *level*, like the files in one directory. The value is stored under the last segment. The
other segments are stored as *markers*, which end with an extra zero byte and have no value.
For example, a key with three segments is stored like this:

    main database    first segment, 00                            (nothing)
    second database  hash(first), second segment, 00              (nothing)
                     hash(first + second), last segment           value

A marker is always 511 bytes long, and every other stored key is shorter. When a scan meets a
marker, it descends into the next level, as into a subdirectory. This returns all keys in order, so
a scan never has to sort in memory. Reading a single key takes one lookup.

Keys with a common prefix share their markers. A marker is deleted when no key needs it any more.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import Any, Final, TypeAlias

import lmdb

SHORT_BYTES_MAX: Final = 510
"""The longest key that is stored as it is, and the size of a longer key's first segment."""
_LEVEL_BYTES: Final = 32
SEGMENT_BYTES: Final = SHORT_BYTES_MAX - _LEVEL_BYTES
"""The size of the segments after the first."""

_Transaction: TypeAlias = "lmdb.Transaction[Any]"
"""An LMDB transaction. We never pass `buffers=True`, so reads return `bytes`."""
Walk = Iterator[tuple[bytes, Callable[[], bytes]]]
"""An iterator of pairs (key, read_value). `read_value()` works only until the iterator advances."""


class LmdbTable:
    """One table, which uses two of the environment's databases. All methods raise lmdb.Error."""

    def __init__(self, env: lmdb.Environment, name: bytes) -> None:
        self._main = env.open_db(name)
        self._levels = env.open_db(name + b"-long")

    def get(self, read: _Transaction, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        value: bytes | None
        if len(key) <= SHORT_BYTES_MAX:
            value = read.get(key, None, self._main)
        else:
            last_bytes = (len(key) - SHORT_BYTES_MAX - 1) % SEGMENT_BYTES + 1
            level = sha256(key[:-last_bytes]).digest()
            value = read.get(level + key[-last_bytes:], None, self._levels)
        return value

    def walk(
        self, read: _Transaction, low: bytes, high: bytes | None, *, reverse: bool = False
    ) -> Walk:
        """Iterate over the keys in [low, high). None for `high` means no upper limit."""
        return self._walk(read, b"", sha256(), (low, high), reverse=reverse)

    def _walk(
        self,
        read: _Transaction,
        prefix: bytes,
        hashed: Any,
        bounds: tuple[bytes, bytes | None],
        *,
        reverse: bool,
    ) -> Walk:
        """Walk the keys that start with `prefix`.

        `hashed` is the SHA-256 object of the prefix, and `bounds` are relative to the prefix.
        """
        low, high = bounds
        level = hashed.digest() if prefix else b""
        skip = len(level)
        size = SHORT_BYTES_MAX - skip
        # A level stores single segments. If a bound has several segments, use only the first one.
        # That segment's marker may lead to keys in the range, so the walk must include the marker.
        # Markers end with the byte 00, so we append 00 to `low` and 01 to the exclusive `high`.
        start = level + (low if len(low) <= size else low[:size] + b"\0")
        if high is None:
            end = level + b"\xff" * (size + 1)
        else:
            end = level + (high if len(high) <= size else high[:size] + b"\1")
        with read.cursor(db=self._levels if prefix else self._main) as cursor:
            value = cursor.value
            for stored in _keys_from(cursor, end if reverse else start, reverse=reverse):
                if not start <= stored < end:
                    return
                if len(stored) <= SHORT_BYTES_MAX:
                    key = prefix + stored[skip:] if prefix else stored
                    yield key, value
                    continue
                segment = stored[skip:-1]
                deeper = hashed.copy()
                deeper.update(segment)
                rest = (
                    low[size:] if low.startswith(segment) else b"",
                    high[size:] if high is not None and high.startswith(segment) else None,
                )
                yield from self._walk(read, prefix + segment, deeper, rest, reverse=reverse)

    def put(self, write: _Transaction, keys: Sequence[bytes], values: Mapping[bytes, Any]) -> None:
        """Set these keys to their `values`. It is fastest if the keys are sorted."""
        if max(map(len, keys), default=0) > SHORT_BYTES_MAX:
            for key in keys:
                if len(key) > SHORT_BYTES_MAX:
                    *markers, (db, stored) = self._path(key)
                    write.put(stored, values[key], db=db)
                    for db, marker in markers:
                        write.put(marker, b"", overwrite=False, db=db)
            keys = [key for key in keys if len(key) <= SHORT_BYTES_MAX]
        with write.cursor(db=self._main) as cursor:
            cursor.putmulti(zip(keys, map(values.__getitem__, keys), strict=True))

    def delete(self, write: _Transaction, key: bytes) -> None:
        """Remove a key, if it exists."""
        if len(key) <= SHORT_BYTES_MAX:
            write.delete(key, db=self._main)
            return
        for db, stored in reversed(self._path(key)):
            write.delete(stored, db=db)
            if db is self._levels:
                with write.cursor(db=db) as cursor:
                    level = stored[:_LEVEL_BYTES]
                    if cursor.set_range(level) and cursor.key().startswith(level):
                        return  # other keys need the remaining markers

    def pages(self, read: _Transaction) -> int:
        """The number of pages that the table occupies."""
        stats = map(read.stat, (self._main, self._levels))
        return sum(
            stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"] for stat in stats
        )

    def _path(self, key: bytes) -> list[tuple[Any, bytes]]:
        """The (database, stored key) for each segment of a long key, in order."""
        path = [(self._main, key[:SHORT_BYTES_MAX] + b"\0")]
        hashed = sha256(key[:SHORT_BYTES_MAX])
        for start in range(SHORT_BYTES_MAX, len(key), SEGMENT_BYTES):
            segment = key[start : start + SEGMENT_BYTES]
            mark = b"\0" if start + SEGMENT_BYTES < len(key) else b""
            path.append((self._levels, hashed.digest() + segment + mark))
            hashed.update(segment)
        return path


def _keys_from(cursor: Any, bound: bytes, *, reverse: bool) -> Iterator[bytes]:
    """Iterate upwards over the stored keys >= `bound`.

    With `reverse`, iterate downwards over the stored keys < `bound`.
    """
    keys: Iterator[bytes] = iter(())
    if not reverse:
        is_found = cursor.set_range(bound) if bound else cursor.first()
        if is_found:
            keys = cursor.iternext(values=False)
    elif bound:
        has_later_key = cursor.set_range(bound)
        is_found = cursor.prev() if has_later_key else cursor.last()
        if is_found:
            keys = cursor.iterprev(values=False)
    return keys
