"""Lists the keys of an LMDB database without reading its large values from the disk.

LMDB keeps the keys in the leaves of a B+ tree, and each large value on pages of its own. The
library's cursor checks the first of those pages at every step, even if the caller wants only keys.
If the values are not cached, that is one disk read per key. Counting or deleting 100,000 keys would
then stop a member for many seconds.

So this module reads the tree's pages from the file. That is safe while a read transaction is open,
because LMDB never overwrites a page that a transaction can see. A page looks like this:

    header    page number (8 bytes), unused (2), flags (2), end of the offsets (2), unused (2)
    offsets   the position of each node (2 bytes), in the order of the keys
    nodes     6 bytes, the key's length (2), the key, and in a leaf the value or its page number

In a branch, a node's first 6 bytes are the page number of a child. The first node's key is unused.
"""

from __future__ import annotations

import os
import struct
import weakref
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import lmdb

_HEADER: Final = struct.Struct("<Q2xHH2x")
_DATABASE: Final = struct.Struct("<6xH32xQ")
"""The depth and the root page, in the description that LMDB stores under a database's name."""
_FORMAT: Final = struct.pack("<II", 0xBEEFC0DE, 1)
"""What follows the first page's header if LMDB 0.9 has written it on a 64-bit little-endian CPU."""
_BRANCH: Final = 1
_LEAF: Final = 2
_CHILD_BYTES: Final = 6
_KEY_START: Final = 8


class KeyReader:
    """Reads the keys of the database `name`. Use it only if `knows_format` is True."""

    def __init__(self, path: Path, name: bytes, page_bytes: int) -> None:
        self._name = name
        self._page_bytes = page_bytes
        self._descriptor = os.open(path, os.O_RDONLY)
        self.close = weakref.finalize(self, os.close, self._descriptor)
        self.knows_format = os.pread(self._descriptor, len(_FORMAT), _HEADER.size) == _FORMAT

    def leaves_from(self, read: lmdb.Transaction, start: bytes) -> Iterator[list[bytes]]:
        """Yield the keys >= `start`, leaf by leaf. `read` must stay open. Raises lmdb.Error."""
        depth, root = _DATABASE.unpack(read.get(self._name) or b"")
        return self._leaves(root, depth, start) if depth else iter(())

    def _leaves(self, number: int, depth: int, start: bytes) -> Iterator[list[bytes]]:
        page, offsets = self._read_page(number, _LEAF if depth == 1 else _BRANCH)

        def key_at(offset: int) -> bytes:
            begin = offset + _KEY_START
            return page[begin : begin + page[begin - 2] + 256 * page[begin - 1]]

        if depth == 1:
            first = bisect_left(offsets, start, key=key_at) if start else 0
            # This is `key_at`, inlined because it runs for every key.
            bodies = page[_KEY_START:]
            lengths = memoryview(page)[_CHILD_BYTES:].cast("H")
            if keys := [bodies[at : at + lengths[at // 2]] for at in offsets[first:]]:
                yield keys
            return
        first = bisect_right(offsets, start, lo=1, key=key_at) - 1
        for offset in offsets[first:]:
            child = int.from_bytes(page[offset : offset + _CHILD_BYTES], "little")
            yield from self._leaves(child, depth - 1, start)
            start = b""

    def _read_page(self, number: int, kind: int) -> tuple[bytes, tuple[int, ...]]:
        """Return a page, and the offsets of its nodes."""
        try:
            page = os.pread(self._descriptor, self._page_bytes, number * self._page_bytes)
            own_number, flags, end = _HEADER.unpack_from(page)
            offsets = struct.unpack_from(f"<{(end - _HEADER.size) // 2}H", page, _HEADER.size)
        except (OSError, OverflowError, struct.error) as error:
            raise lmdb.CorruptedError(f"page {number} cannot be read: {error}") from error
        has_nodes = bool(offsets) and max(offsets) + _KEY_START <= len(page)
        if own_number != number or not flags & kind or not has_nodes:
            raise lmdb.CorruptedError(f"page {number} is damaged")
        return page, offsets
