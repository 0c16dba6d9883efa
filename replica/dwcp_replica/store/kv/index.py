"""An index of all existing keys in memory, to count many of them quickly.

It is not part of the replicated state. It is built when a large count is first needed, and kept up
to date afterwards. Results and their reported cost are the same without it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from sortedcontainers import SortedList

from dwcp_replica.store.layout import LIVE, after
from dwcp_replica.store.records import Reading


class KeyIndex:
    """The record keys of all existing keys, in order. Change the records first, then the index."""

    def __init__(self, records: Reading) -> None:
        self._records = records
        self._keys: Any = None

    def count(self, low: bytes, high: bytes) -> int:
        """Count the keys in [low, high)."""
        if self._keys is None:
            self._keys = SortedList(self._records.keys(LIVE, after(LIVE)))
        count: int = self._keys.bisect_left(high) - self._keys.bisect_left(low)
        return count

    def added(self, keys: Iterable[bytes]) -> None:
        """Record that these keys were created."""
        if self._keys is not None:
            for key in keys:
                self._keys.add(key)

    def removed(self, key: bytes) -> None:
        """Record that a key was deleted."""
        if self._keys is not None:
            self._keys.remove(key)

    def removed_all(self, keys: list[bytes]) -> None:
        """Record that many keys were deleted."""
        if self._keys is not None and len(keys) > len(self._keys) // 16:
            gone = set(keys)
            self._keys = SortedList([key for key in self._keys if key not in gone])
        else:
            for key in keys:
                self.removed(key)

    def restored(self, records: Mapping[bytes, bytes | None]) -> None:
        """Update the index after records were undone, whether or not it had their changes."""
        if self._keys is not None:
            for key, value in records.items():
                if key.startswith(LIVE):
                    self._keys.discard(key)
                    if value is not None:
                        self._keys.add(key)
