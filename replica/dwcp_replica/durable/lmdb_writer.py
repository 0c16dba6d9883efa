"""Writes the changes of a checkpoint to LMDB in several steps, within one transaction.

The event loop can do other work between the steps. Until the transaction is committed, readers see
the earlier state, and so does a restart after a crash.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import lmdb

STEPS_MAX: Final = 32
"""A large write takes larger steps. Else changes would pile up faster than they are written."""


class LmdbWriter:
    """A write in progress. `changes` are grouped by database, and None removes a record.

    The constructor and `some` raise lmdb.Error.
    """

    def __init__(
        self, env: lmdb.Environment, upto: int, changes: Mapping[Any, Mapping[bytes, bytes | None]]
    ) -> None:
        self.upto = upto
        """The checkpoint from which a restart continues after this write."""
        self._write = env.begin(write=True)
        self._left: list[tuple[Any, list[bytes], Mapping[bytes, Any]]] = []
        for db, found in changes.items():
            for key in [key for key, value in found.items() if value is None]:
                self._write.delete(key, db=db)
            kept = [key for key, value in found.items() if value is not None]
            kept.sort(reverse=True)  # the records are taken from the end of the list
            self._left.append((db, kept, found))
        self._step_min = sum(map(len, changes.values())) // STEPS_MAX + 1

    def some(self, most: int) -> bool:
        """Write this many records, or more if the write is large. True once it is committed."""
        most = max(most, self._step_min)
        while self._left and most > 0:
            db, kept, found = self._left[-1]
            part = kept[: -most - 1 : -1]
            with self._write.cursor(db=db) as cursor:
                cursor.putmulti(zip(part, map(found.__getitem__, part), strict=True))
            del kept[len(kept) - len(part) :]
            most -= len(part)
            if not kept:
                self._left.pop()
        if self._left:
            return False
        self._write.commit()
        return True

    def give_up(self) -> None:
        """Abort the write."""
        self._write.abort()
