"""Records that can undo changes, so that an operation is executed completely or not at all."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import starmap

from dwcp_replica.store.layout import HISTORY, record_bytes
from dwcp_replica.store.records import Records


class UndoRecords:
    """Records that remember old values between `mark` and its `keep` or `undo`. Marks nest.

    They also follow the size of the records (`layout.record_bytes`), and its part that is history.
    """

    def __init__(self, records: Records, size_bytes: int = 0, history_bytes: int = 0) -> None:
        self.records = records
        self.size_bytes = size_bytes
        self.history_bytes = history_bytes
        self.replaced_bytes = 0
        """All that was added to the history. Only its differences are the same on all members."""
        self._before: list[tuple[bytes, bytes | None]] = []
        self._marks: list[tuple[int, int, int, int]] = []
        self.get = records.get
        self.keys = records.keys
        self.digest = records.digest

    def scan(
        self, low: bytes, high: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """See Reading. Returns nothing if `high` is not above `low`."""
        if high is not None and high <= low:
            return iter(())
        if low and high == low + b"\0":  # a scan would sort all changes that are still in memory
            value = self.get(low)
            return iter(() if value is None else ((low, value),))
        return self.records.scan(low, high, reverse=reverse)

    def set(self, key: bytes, value: bytes) -> None:
        """See Records."""
        self._will_change(key, value)
        self.records.set(key, value)

    def update(self, changes: Mapping[bytes, bytes | None]) -> None:
        """See Records."""
        for key, value in changes.items():
            self._will_change(key, value)
        self.records.update(changes)

    def remove(self, key: bytes) -> None:
        """See Records."""
        self._will_change(key, None)
        self.records.remove(key)

    def move_to_history(self, data: Mapping[bytes, bytes], history: Mapping[bytes, bytes]) -> None:
        """Remove the `data` records, which have these values, and add new `history` records.

        This is faster than `update`, which has to read the old values.
        """
        if self._marks:
            self._before += data.items()
            self._before += dict.fromkeys(history).items()
        added_bytes = sum(starmap(record_bytes, history.items()))
        self.size_bytes += added_bytes - sum(starmap(record_bytes, data.items()))
        self.history_bytes += added_bytes
        self.replaced_bytes += added_bytes
        self.records.update({**dict.fromkeys(data), **history})

    def _will_change(self, key: bytes, value: bytes | None) -> None:
        old = self.get(key)
        if self._marks:
            self._before.append((key, old))
        change_bytes = record_bytes(key, value) - record_bytes(key, old)
        self.size_bytes += change_bytes
        if key.startswith(HISTORY):
            self.history_bytes += change_bytes
            self.replaced_bytes += max(0, change_bytes)

    def mark(self) -> None:
        """Start to remember old values."""
        self._marks.append(
            (len(self._before), self.size_bytes, self.history_bytes, self.replaced_bytes)
        )

    def keep(self) -> None:
        """Keep the changes since the last `mark`. An outer mark can still undo them."""
        self._marks.pop()
        if not self._marks:
            self._before.clear()

    def undo(self) -> dict[bytes, bytes | None]:
        """Undo the changes since the last `mark`. Returns the restored records."""
        start, self.size_bytes, self.history_bytes, self.replaced_bytes = self._marks.pop()
        restored = dict(reversed(self._before[start:]))  # the oldest value of each key wins
        del self._before[start:]
        for key, value in restored.items():
            if value is None:
                self.records.remove(key)
            else:
                self.records.set(key, value)
        return restored
