"""Writes the changes of a checkpoint to LMDB in several steps, within one transaction.

The event loop can do other work between the steps. Until the transaction is committed, readers see
the earlier state, and so does a restart after a crash.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import lmdb

from dwcp_replica.durable.lmdb_table import LmdbTable

STEPS_MAX: Final = 32
"""A large write takes larger steps. Otherwise changes would pile up faster than it ends."""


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
        for table, values in changes.items():
            for key in [key for key, value in values.items() if value is None]:
                table.delete(self._write, key)
            kept = [key for key, value in values.items() if value is not None]
            kept.sort(reverse=True)  # the records are taken from the end of the list
            self._remaining.append((table, kept, values))
        self._step_min = sum(map(len, changes.values())) // STEPS_MAX + 1

    def write_some(self, count_max: int) -> bool:
        """Write this many records, or more if the write is large. True once it is committed."""
        count_max = max(count_max, self._step_min)
        while self._remaining and count_max > 0:
            table, kept, values = self._remaining[-1]
            part = kept[: -count_max - 1 : -1]
            table.put(self._write, part, values)
            del kept[len(kept) - len(part) :]
            count_max -= len(part)
            if not kept:
                self._remaining.pop()
        if self._remaining:
            return False
        self._write.commit()
        return True

    def abort(self) -> None:
        """Abort the write."""
        self._write.abort()
