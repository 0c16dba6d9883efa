"""Finds the entry at which a restore to a point in time ends.

Entries carry the leader's wall clock, which may have been wrong. The restore ends before the first
entry that is later than the point, with one exception. If the wall clock has leapt there, while the
agreed time has not, then the cluster was down or the clock was wrong. The following entries decide:
if the clock comes back before the agreed time reaches the point, it was wrong.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dwcp_runtime.wire.log import Batch, Entry

UNDECIDED_BYTES_MAX: Final = 64 * 1024 * 1024
ENTRY_BYTES: Final = 512
"""The memory of an entry without its body."""


class TimeCut:
    """Divides entries at the Unix time `at_ms`."""

    def __init__(self, at_ms: int) -> None:
        self._at_ms = at_ms
        self._until_ms = -1
        """The agreed time of the point, counted from the last entry before it."""
        self._undecided: list[Entry] = []
        self._bytes = 0

    def follow(self, batch: Batch) -> None:
        """Continue after an entry that is before the point."""
        self._until_ms = batch.stamp_ms + self._at_ms - batch.wall_ms

    def split(self, entries: Sequence[tuple[Entry, Batch]]) -> tuple[list[Entry], list[Entry]]:
        """Return the entries before the point, and those after it. The rest is undecided."""
        before: list[Entry] = []
        for place, (entry, batch) in enumerate(entries):
            self._undecided.append(entry)
            self._bytes += len(entry.body) + ENTRY_BYTES
            if batch.wall_ms <= self._at_ms:
                before += self.take_undecided()
                self.follow(batch)
            elif batch.stamp_ms > self._until_ms or self._bytes > UNDECIDED_BYTES_MAX:
                return before, self.take_undecided() + [one for one, _ in entries[place + 1 :]]
        return before, []

    def take_undecided(self) -> list[Entry]:
        """Remove and return the undecided entries. At a file's end, they are after the point."""
        entries, self._undecided, self._bytes = self._undecided, [], 0
        return entries
