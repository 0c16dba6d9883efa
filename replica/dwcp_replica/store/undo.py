"""Records that can undo changes, so that a transaction is executed completely or not at all."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from dwcp_replica.store.records import Records


class UndoRecords:
    """Records that remember old values between `mark` and the next `keep` or `undo`."""

    def __init__(self, records: Records) -> None:
        self.records = records
        self._before: dict[bytes, bytes | None] | None = None
        self.get = records.get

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
        if self._before is not None and key not in self._before:
            self._before[key] = self.get(key)
        self.records.set(key, value)

    def update(self, changes: Mapping[bytes, bytes]) -> None:
        """See Records."""
        assert self._before is None, "within a mark records are written one by one"
        self.records.update(changes)

    def remove(self, key: bytes) -> None:
        """See Records."""
        if self._before is not None and key not in self._before:
            self._before[key] = self.get(key)
        self.records.remove(key)

    def mark(self) -> None:
        """Start to remember old values."""
        assert self._before is None, "marks do not nest"
        self._before = {}

    def keep(self) -> None:
        """Keep the changes since `mark`."""
        assert self._before is not None, "nothing was marked"
        self._before = None

    def undo(self) -> None:
        """Undo the changes since `mark`."""
        assert self._before is not None, "nothing was marked"
        before, self._before = self._before, None
        for key, value in before.items():
            if value is None:
                self.records.remove(key)
            else:
                self.records.set(key, value)
