"""Finds the entry at which a restore to a point in time ends.

Each log entry has two times. `wall_ms` is the leader's wall clock, which may have been wrong.
`stamp_ms` is the *agreed time*, a clock that advances only while the cluster runs.

Normally, replay.py stops before the first entry whose wall clock is later than the point. But the
wall clock may have jumped past the point while the agreed time has hardly moved. Then either the
cluster was down, or the leader's clock was wrong. Such entries stay *undecided* for a while:

- If the wall clock returns to before the point, it was wrong, and the entries are restored.
- If the agreed time passes the point first, the entries are left out.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dwcp_runtime.wire.log import Batch, Entry

UNDECIDED_BYTES_MAX: Final = 64 * 1024 * 1024
ENTRY_BYTES: Final = 512
"""The memory that an entry takes in addition to its body."""


class TimeCut:
    """Divides entries at the Unix time `at_ms`."""

    def __init__(self, at_ms: int) -> None:
        self._at_ms = at_ms
        self._until_ms = -1
        """The point in time as an agreed time, estimated from the last entry before the point."""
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
                return before, self.take_undecided() + [later for later, _ in entries[place + 1 :]]
        return before, []

    def take_undecided(self) -> list[Entry]:
        """Remove and return the undecided entries."""
        entries = self._undecided
        self._undecided = []
        self._bytes = 0
        return entries
