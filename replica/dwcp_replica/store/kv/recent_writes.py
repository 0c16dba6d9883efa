"""Remembers which keys were written recently, so that a compaction need not cancel idle watches.

This is not replicated state. A member that remembers too little reports the compaction instead.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

WRITES_MAX: Final = 16_384
SLOT_BYTES: Final = 512
"""A longer key counts as several writes, which limits the memory."""


class RecentWrites:
    """The latest writes after `revision`. Writes that were undone may be among them."""

    def __init__(self, revision: int) -> None:
        self._start = revision
        self._writes: deque[tuple[int, bytes]] = deque(maxlen=WRITES_MAX)

    def add(self, revision: int, key: bytes) -> None:
        """Note that a key was written."""
        self._writes.append((revision, key))
        if len(key) >= SLOT_BYTES:
            self._writes += [(revision, key)] * (len(key) // SLOT_BYTES)

    def rules_out(self, matches: Callable[[bytes], bool], first: int, end: int) -> bool:
        """True if it is certain that no matching key was written in the revisions [first, end)."""
        is_full = len(self._writes) == self._writes.maxlen
        if first <= (self._writes[0][0] if is_full else self._start):
            return False
        for revision, key in reversed(self._writes):
            if revision < first:
                break
            if revision < end and matches(key):
                return False
        return True
