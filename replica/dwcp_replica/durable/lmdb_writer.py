"""Writes the changes of a checkpoint to LMDB in several steps, within one transaction.

The event loop can do other work between the steps. Until the transaction is committed, readers see
the earlier state, and so does a restart after a crash.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

import lmdb

from dwcp_replica.durable.lmdb_table import LmdbTable

STEPS_MAX: Final = 32
"""A large write takes larger steps. Otherwise changes would pile up faster than it ends."""
KEY_BYTES_PER_RECORD: Final = 128
"""This many bytes of a long key take as long to write as a record."""


class LmdbWriter:
    """A write in progress. `changes` are grouped by table, and None removes a record.

    The constructor and `write_some` raise lmdb.Error.
    """

    def __init__(
        self,
        env: lmdb.Environment,
        upto: int,
        changes: Mapping[LmdbTable, Mapping[bytes, bytes | None]],
    ) -> None:
        self.upto = upto
        """The checkpoint from which a restart continues after this write."""
        self._write = env.begin(write=True)
        self._remaining: list[tuple[LmdbTable, list[bytes], Mapping[bytes, Any]]] = []
        # Work is taken from the ends of the lists. Removals go first, to free their pages.
        for table, values in changes.items():
            kept = [key for key, value in values.items() if value is not None]
            removed = [key for key, value in values.items() if value is None]
            for keys in filter(None, (kept, removed)):
                self._remaining.append((table, sorted(keys, reverse=True), values))
        self._step_min = sum(map(_weight, changes.values())) // STEPS_MAX + 1

    def write_some(self, count_max: int) -> bool:
        """Write this many short records, or more if the write is large. True once committed."""
        count_max = max(count_max, self._step_min)
        while self._remaining and count_max > 0:
            table, keys, values = self._remaining[-1]
            part = keys[: -count_max - 1 : -1]
            while len(part) > 1 and _weight(part) > 2 * count_max:
                del part[len(part) // 2 :]
            if values[part[0]] is None:
                for key in part:
                    table.delete(self._write, key)
            else:
                table.put(self._write, part, values)
            del keys[-len(part) :]
            count_max -= _weight(part)
            if not keys:
                self._remaining.pop()
        if self._remaining:
            return False
        self._write.commit()
        return True

    def abort(self) -> None:
        """Abort the write."""
        self._write.abort()


def _weight(keys: Collection[bytes]) -> int:
    return len(keys) + sum(map(len, keys)) // KEY_BYTES_PER_RECORD
