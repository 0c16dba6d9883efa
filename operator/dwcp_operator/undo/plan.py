"""The *plan* of `dwcp undo`: a private SQLite file with the old values, and the state of each key.

The cluster may compact its history while an undo writes. So sources.py first saves all old values
here, and apply.py then writes them back. The file stays until every key is undone, so that the same
command can continue after a crash.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

from dwcp.wire.constants import MAX_TXN_OPERATIONS
from dwcp.wire.operations import KeyChange
from dwcp_operator.undo.errors import UndoError
from dwcp_runtime.files import make_directory, write_once
from dwcp_runtime.gitignore import ignore_data_directory

BATCH_BYTES_MAX: Final = 256 * 1024
"""The size of the keys and values in one transaction. A larger row is sent alone."""
UNSAVED_ROWS_MAX: Final = 4096
"""States are synced to the disk after this many changes."""

# The values have their own table, or SQLite would rewrite a value whenever its key's state changes.
_SCHEMA: Final = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA synchronous = FULL;
PRAGMA fullfsync = ON;
BEGIN EXCLUSIVE;
CREATE TABLE IF NOT EXISTS old (key BLOB PRIMARY KEY, value BLOB, lease INTEGER);
CREATE TABLE IF NOT EXISTS states (
    key BLOB PRIMARY KEY, mod_revision INTEGER, seen_revision INTEGER, state TEXT, reason TEXT
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS complete (revision INTEGER, source_version TEXT);
COMMIT;
"""
_ROWS_AFTER: Final = """
SELECT key, value, lease, mod_revision, seen_revision, state, reason
FROM states JOIN old USING (key)
WHERE states.key > ? AND state IN ({states}) ORDER BY states.key LIMIT ?
"""


class State(StrEnum):
    """What an undo will do with a key, or has done."""

    PUT = "put"
    DELETE = "delete"
    OVERWRITE = "overwrite"
    """The key has changed after the mistake, and the user wants it undone anyway."""
    UNDONE = "undone"
    SAME = "same"
    """The key has its old value already, perhaps because an earlier run has undone it."""
    CHANGED = "changed"
    LEASE_ENDED = "lease_ended"
    REFUSED = "refused"


TO_WRITE: Final = (State.PUT, State.DELETE, State.OVERWRITE)
LEFT_ALONE: Final = (State.CHANGED, State.LEASE_ENDED, State.REFUSED)
NO_REVISION: Final = -1
"""No key has this `mod_revision`, so a row with it always counts as changed after the mistake."""


@dataclass(slots=True)
class Row:
    """A key with its old value, which is None if the key did not exist.

    - `mod_revision`: the key's expected revision, or 0 if it is expected to be missing.
    - `seen_revision`: the key's actual revision at the last comparison with the cluster.
    - `reason`: why the cluster has refused the write.
    """

    key: bytes
    value: bytes | None
    lease: int
    mod_revision: int
    seen_revision: int
    state: State
    reason: str


class Plan:
    """An open plan. Only one batch of its rows is read into memory at a time."""

    def __init__(self, path: Path, database: sqlite3.Connection) -> None:
        self.path = path
        self._database = database
        self._unsaved_rows = 0
        self.added_rows = 0
        saved = database.execute("SELECT revision, source_version FROM complete").fetchone()
        self.revision: int = saved[0] if saved else 0
        """The last revision to undo. Later changes are only overwritten if the user asks."""
        self.source_version: str = saved[1] if saved else ""
        """Identifies the backup file with the old values, in case it is replaced later."""

    @property
    def is_complete(self) -> bool:
        """True if all old values are on the disk."""
        return self.revision > 0

    @property
    def is_needed(self) -> bool:
        """True if the plan is complete, and has keys that are not undone."""
        return self.is_complete and self.count(*TO_WRITE, *LEFT_ALONE) > 0

    def add(self, changes: Iterable[KeyChange]) -> None:
        """Add changes, oldest first. A key keeps its first old value, and its last revision."""
        for change in changes:
            old = (change.key, change.old_value, change.old_lease)
            inserted = self._database.execute("INSERT OR IGNORE INTO old VALUES (?, ?, ?)", old)
            self.added_rows += inserted.rowcount
            state = (change.key, change.mod_revision, State.CHANGED.value)  # until it is compared
            self._database.execute("REPLACE INTO states VALUES (?, ?, 0, ?, '')", state)

    def complete(self, revision: int, source_version: str = "") -> None:
        """Make all added rows durable, in one transaction."""
        self._database.execute("INSERT INTO complete VALUES (?, ?)", (revision, source_version))
        self._database.commit()
        self.revision = revision
        self.source_version = source_version

    def update(self, rows: list[Row]) -> None:
        """Record the states of rows. A crash may lose the newest ones."""
        self._database.executemany(
            "REPLACE INTO states VALUES (?, ?, ?, ?, ?)",
            (
                (row.key, row.mod_revision, row.seen_revision, row.state.value, row.reason)
                for row in rows
            ),
        )
        self._unsaved_rows += len(rows)
        if self._unsaved_rows >= UNSAVED_ROWS_MAX:
            self._database.commit()
            self._unsaved_rows = 0

    def counts(self) -> dict[State, int]:
        """The number of keys in each state."""
        found = dict(self._database.execute("SELECT state, count(*) FROM states GROUP BY state"))
        return {state: found.get(state, 0) for state in State}

    def count(self, *states: State) -> int:
        """The number of keys in any of these states."""
        counts = self.counts()
        return sum(counts[state] for state in states)

    def rows(self, *states: State) -> Iterator[Row]:
        """The rows in these states, in the order of their keys."""
        for batch in self.batches(*states):
            yield from batch

    def batches(self, *states: State) -> Iterator[list[Row]]:
        """Like `rows`, in groups that fit a transaction. The caller may update rows meanwhile."""
        last_key = b""
        while batch := self._batch_after(last_key, states):
            last_key = batch[-1].key
            yield batch

    def _batch_after(self, last_key: bytes, states: tuple[State, ...]) -> list[Row]:
        batch: list[Row] = []
        size_bytes = 0
        query = _ROWS_AFTER.format(states=", ".join("?" for _ in states))
        cursor = self._database.execute(query, (last_key, *states, MAX_TXN_OPERATIONS))
        with closing(cursor) as found:
            for key, value, lease, mod_revision, seen_revision, state, reason in found:
                size_bytes += len(key) + len(value or b"")
                if batch and size_bytes > BATCH_BYTES_MAX:
                    break
                batch.append(
                    Row(key, value, lease, mod_revision, seen_revision, State(state), reason)
                )
        return batch


@contextmanager
def open_plan(name: str) -> Iterator[Plan]:
    """Open or create a plan, and lock it. Afterwards, delete it unless it is still needed.

    Raises UndoError.
    """
    path = _create_file(name)
    try:
        with closing(sqlite3.connect(path, timeout=0)) as database:
            database.executescript(_SCHEMA)
            plan = Plan(path, database)
            try:
                yield plan
            finally:
                if plan.is_needed:
                    database.commit()
                else:
                    database.rollback()
                    path.unlink(missing_ok=True)
    except sqlite3.Error as error:
        if error.sqlite_errorcode == sqlite3.SQLITE_BUSY:
            raise UndoError("the same undo is already running: wait for it, or stop it") from None
        raise UndoError(
            f"cannot use {path}: {error}. If its disk is full, make room. If the file is damaged, "
            "move it away. Then run the command again"
        ) from None


def _create_file(name: str) -> Path:
    # We cannot use the cluster's directory. It may be read-only, and the kubectl plugin has none.
    state_home = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state"
    folder = Path(state_home, "dwcp", "undo")
    path = folder / f"{name}.plan"
    try:
        missing_parents = [parent for parent in folder.parents if not parent.is_dir()]
        for directory in (*reversed(missing_parents), folder):
            make_directory(directory, 0o700)
        ignore_data_directory(folder)
        write_once(path, b"")  # SQLite would create a file that everybody can read
    except OSError as error:
        raise UndoError(
            f"cannot save the old values in {folder}: {error.strerror or error}. "
            "Set XDG_STATE_HOME to a folder that you can write"
        ) from None
    return path
