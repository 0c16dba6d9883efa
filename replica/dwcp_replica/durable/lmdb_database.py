"""The two formats of an LMDB database: with a checksum in each entry, and without.

LMDB has no checksums. A member that read a flipped bit would sign a false answer, and clients would
take it for a liar. So each entry of a state record ends with a CRC-32, which every read checks:

    small value    key -> value, CRC of (key, value)
    large value    key -> CRC of the value, inverted CRC of (key, that CRC)

A large value itself is in a second database. A walk that wants only the keys can therefore check
them without reading any large value.

A damaged key does not only hide its own record. It also misleads LMDB's binary search for other
keys. Such a search always ends next to the damaged key, or between two keys that do not enclose the
wanted one. So before we say that a key or a part of a range is empty, we check both neighbors.

Damage to LMDB's own bookkeeping, such as the number of entries in a page, can still hide records.
The regular comparison with the state's hashes finds that (state_files.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import Any, Final, TypeAlias

import lmdb
from zlib_ng.zlib_ng import crc32

SMALL_BYTES_MAX: Final = 2000
"""The size of a key and its value. For more, LMDB would move the value to a page of its own."""
_CRC_BYTES: Final = 4
_ALL_BITS: Final = 0xFFFFFFFF
_SMALL: Final = 0x2144DF1C
"""The CRC of any data that is followed by its own CRC."""
_LARGE: Final = _ALL_BITS
"""The CRC of any data that is followed by its own inverted CRC."""
_MISMATCH: Final = "a record does not match its checksum"
_RUN_ENTRIES_MIN: Final = 2
_RUN_ENTRIES_MAX: Final = 128
_without_crc: Final = itemgetter(slice(-_CRC_BYTES))

Transaction: TypeAlias = "lmdb.Transaction[Any]"
"""An LMDB transaction. We never pass `buffers=True`, so reads return `bytes`."""
Value: TypeAlias = bytes | Callable[[], bytes]
"""A value, or a function that reads it. The function works only until the walk advances."""
Runs: TypeAlias = Iterator[tuple[Sequence[bytes], Iterable[Value]]]
"""Consecutive keys, several at a time, and their values."""


def bytes_of(value: Value) -> bytes:
    """Read a value, if the walk has not read it yet."""
    return value if isinstance(value, bytes) else value()


class PlainDatabase:
    """A database without checksums. All methods raise lmdb.Error."""

    def __init__(self, env: lmdb.Environment, name: bytes) -> None:
        self._entries = env.open_db(name)

    def get(self, read: Transaction, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        value: bytes | None = read.get(key, None, self._entries)
        return value

    def walk(self, read: Transaction, start: bytes, end: bytes, *, reverse: bool) -> Runs:
        """Iterate over the keys in [start, end)."""
        with read.cursor(db=self._entries) as cursor:
            for key in _keys_from(cursor, end if reverse else start, reverse=reverse):
                if not start <= key < end:
                    return
                yield [key], [cursor.value]

    def salvage(self, read: Transaction, start: bytes, end: bytes, *, reverse: bool) -> Runs:
        """Like `walk`, but leave out the entries that are known to be damaged."""
        return self.walk(read, start, end, reverse=reverse)

    def put(self, write: Transaction, items: Iterable[tuple[bytes, bytes]]) -> None:
        """Set keys to values. It is fastest if the keys are sorted."""
        with write.cursor(db=self._entries) as cursor:
            cursor.putmulti(items)

    def delete(self, write: Transaction, key: bytes) -> None:
        """Remove a key, if it exists."""
        write.delete(key, db=self._entries)

    def has_prefix(self, read: Transaction, prefix: bytes) -> bool:
        """True if any key begins with this prefix."""
        with read.cursor(db=self._entries) as cursor:
            return bool(cursor.set_range(prefix) and cursor.key().startswith(prefix))

    def pages(self, read: Transaction) -> int:
        """The number of pages that the database occupies."""
        return _pages(read.stat(self._entries))


class CheckedDatabase(PlainDatabase):
    """A database with checksums. A read that meets damage raises lmdb.CorruptedError."""

    def __init__(self, env: lmdb.Environment, name: bytes) -> None:
        super().__init__(env, name)
        self._large = env.open_db(name + b"-large")

    def get(self, read: Transaction, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        entry: bytes | None = read.get(key, None, self._entries)
        if entry is None:
            with read.cursor(db=self._entries) as cursor:
                self._seek(cursor, key)
            return None
        return bytes_of(self._value(read, key, entry, _check(key, entry)))

    def walk(self, read: Transaction, start: bytes, end: bytes, *, reverse: bool) -> Runs:
        """Iterate over the keys in [start, end)."""
        with read.cursor(db=self._entries) as cursor:
            has_later_key = self._seek(cursor, end if reverse else start)
            if reverse and (cursor.prev() if has_later_key else cursor.last()):
                items = cursor.iterprev()
            elif has_later_key and not reverse:
                items = cursor.iternext()
            else:
                return
            # A long walk checks many entries at once. That avoids a loop in Python, and so pays for
            # the checksums. The runs begin small, because most walks are short.
            count = _RUN_ENTRIES_MIN
            while run := list(islice(items, count)):
                count = min(2 * count, _RUN_ENTRIES_MAX)
                keys, entries = zip(*run, strict=True)
                # Check the entries beyond the range too, because their true keys may be in it.
                kinds = list(map(crc32, entries, map(crc32, keys)))
                if not {_SMALL, _LARGE}.issuperset(kinds):
                    raise lmdb.CorruptedError(_MISMATCH)
                is_last = not start <= keys[-1] < end
                if is_last:
                    keys = tuple(key for key in keys if start <= key < end)
                    entries = entries[: len(keys)]
                if _LARGE in kinds:
                    yield keys, map(partial(self._value, read), keys, entries, kinds)
                else:
                    yield keys, map(_without_crc, entries)
                if is_last:
                    return

    def salvage(self, read: Transaction, start: bytes, end: bytes, *, reverse: bool) -> Runs:
        """Like `walk`, but leave out the entries that are known to be damaged."""
        with read.cursor(db=self._entries) as cursor:
            for key in _keys_from(cursor, end if reverse else start, reverse=reverse):
                entry = cursor.value()
                try:
                    value = bytes_of(self._value(read, key, entry, _check(key, entry)))
                except lmdb.CorruptedError:
                    continue
                if not start <= key < end:
                    return
                yield [key], [value]

    def _seek(self, cursor: Any, bound: bytes) -> bool:
        """Move to the first key >= `bound`, and check both neighbors. False if there is none."""
        has_later_key: bool = cursor.set_range(bound) if bound else cursor.first()
        if has_later_key:
            later_key, entry = cursor.item()
            _check(later_key, entry)
            if later_key < bound:
                raise lmdb.CorruptedError("the keys are out of order")
        has_earlier_key = cursor.prev() if has_later_key else cursor.last()
        if has_earlier_key:
            earlier_key, entry = cursor.item()
            _check(earlier_key, entry)
            if earlier_key >= bound:
                raise lmdb.CorruptedError("the keys are out of order")
            cursor.next()
        elif has_later_key:
            cursor.first()
        return has_later_key

    def _value(self, read: Transaction, key: bytes, entry: bytes, kind: int) -> Value:
        if kind == _SMALL:
            return entry[:-_CRC_BYTES]
        return partial(self._read_large, read, key, entry)

    def _read_large(self, read: Transaction, key: bytes, entry: bytes) -> bytes:
        value: bytes | None = read.get(key, None, self._large)
        if value is None or _encode_crc(crc32(value)) != entry[:_CRC_BYTES]:
            raise lmdb.CorruptedError(_MISMATCH)
        return value

    def put(self, write: Transaction, items: Iterable[tuple[bytes, bytes]]) -> None:
        """Set keys to values. It is fastest if the keys are sorted."""
        has_large_values = write.stat(self._large)["entries"] > 0
        entries = []
        for key, value in items:
            if len(key) + len(value) > SMALL_BYTES_MAX:
                write.put(key, value, db=self._large)
                value_crc = _encode_crc(crc32(value))
                entry = value_crc + _encode_crc(crc32(value_crc, crc32(key)) ^ _ALL_BITS)
            else:
                if has_large_values:
                    write.delete(key, db=self._large)
                entry = value + _encode_crc(crc32(value, crc32(key)))
            entries.append((key, entry))
        super().put(write, entries)

    def delete(self, write: Transaction, key: bytes) -> None:
        """Remove a key, if it exists."""
        write.delete(key, db=self._entries)
        write.delete(key, db=self._large)

    def pages(self, read: Transaction) -> int:
        """The number of pages that the database occupies."""
        return super().pages(read) + _pages(read.stat(self._large))


def _check(key: bytes, entry: bytes) -> int:
    """Check an entry, and return `_SMALL` or `_LARGE`."""
    kind = crc32(entry, crc32(key))
    if kind not in (_SMALL, _LARGE):
        raise lmdb.CorruptedError(_MISMATCH)
    return kind


def _encode_crc(crc: int) -> bytes:
    return crc.to_bytes(_CRC_BYTES, "little")


def _pages(stat: Any) -> int:
    return int(stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"])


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
