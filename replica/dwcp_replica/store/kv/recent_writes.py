"""Remembers which keys were written recently, so that a compaction need not cancel idle watches.

A compaction deletes old events, which normally cancels a watch that has not read them yet. But if
none of the watched keys was written in those revisions, the watch has missed nothing and can go on.

This is not replicated state. If a member's memory does not reach back far enough, it tells the
client that the revisions were compacted.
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
        complete_after = self._start
        if len(self._writes) == self._writes.maxlen:
            complete_after, _ = self._writes[0]  # earlier writes of this revision may be forgotten
        if first <= complete_after:
            return False
        for revision, key in reversed(self._writes):
            if revision < first:
                break
            if revision < end and matches(key):
                return False
        return True
