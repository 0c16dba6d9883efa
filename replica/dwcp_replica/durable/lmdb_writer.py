"""Writes the changes of a checkpoint to LMDB in several steps, and in many small transactions.

The event loop can do other work between the steps. LMDB keeps a copy of each page that a
transaction changes, and never frees this memory. Scattered changes need a page each, so a single
transaction would take hundreds of MiB.

This module does not make the write atomic. If a step fails, lmdb_file.py undoes all of them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

import lmdb

from dwcp_replica.durable.lmdb_table import LmdbTable

STEPS_MAX: Final = 32
"""A write takes about this many steps at most. With more, new changes would pile up behind it."""
KEY_BYTES_PER_RECORD: Final = 128
"""This many bytes of a long key take as long to write as a record."""
TRANSACTION_RECORDS_MAX: Final = 1000


class LmdbWriter:
    """A write in progress. `changes` are grouped by table, and None removes a record.

    `write_some` raises lmdb.Error.
    """

    def __init__(
        self,
        env: lmdb.Environment,
        upto: int,
        changes: Mapping[LmdbTable, Mapping[bytes, bytes | None]],
    ) -> None:
        self.upto = upto
        """The checkpoint from which a restart continues after this write."""
        self._env = env
        self._remaining: list[tuple[LmdbTable, list[bytes], Mapping[bytes, Any]]] = []
        # Work is taken from the ends of the lists. Removals go first, to free their pages.
        for table, values in changes.items():
            kept = [key for key, value in values.items() if value is not None]
            removed = [key for key, value in values.items() if value is None]
            for keys in filter(None, (kept, removed)):
                self._remaining.append((table, sorted(keys, reverse=True), values))
        self._step_min = sum(map(_weight, changes.values())) // STEPS_MAX + 1

    def write_some(self, count_max: int) -> bool:
        """Write about `count_max` records, or more in a large write. True if none are left."""
        count_max = max(count_max, self._step_min)
        while self._remaining and count_max > 0:
            with self._env.begin(write=True) as write:
                count_max -= self._fill(write, min(count_max, TRANSACTION_RECORDS_MAX))
        return not self._remaining

    def _fill(self, write: lmdb.Transaction, count_max: int) -> int:
        """Write records with a weight of about `count_max`. Returns their actual weight."""
        left = count_max
        while self._remaining and left > 0:
            table, keys, values = self._remaining[-1]
            part = keys[: -left - 1 : -1]  # the last `left` keys, in ascending order
            weight = _weight(part)
            while weight > 2 * left and len(part) > 1:
                del part[len(part) // 2 :]
                weight = _weight(part)
            # A list holds either only removals or only new values.
            if values[part[0]] is None:
                for key in part:
                    table.delete(write, key)
            else:
                table.put(write, part, values)
            del keys[-len(part) :]
            left -= weight
            if not keys:
                self._remaining.pop()
        return count_max - left


def _weight(keys: Collection[bytes]) -> int:
    """The cost of writing these keys, where a record with a short key costs 1."""
    return len(keys) + sum(map(len, keys)) // KEY_BYTES_PER_RECORD
