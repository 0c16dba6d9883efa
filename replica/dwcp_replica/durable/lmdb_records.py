"""The replicated state in LMDB. Changes stay in memory until a checkpoint is stable.

state_files.py explains why.
"""

from __future__ import annotations

import errno
import os
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from operator import itemgetter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NoReturn, Protocol, Self

import lmdb
import msgspec

from dwcp_replica.consensus.state_ranges import RangeTable
from dwcp_replica.durable.faults import DiskFailure, DiskFull
from dwcp_replica.durable.lmdb_table import LmdbTable, Walk
from dwcp_replica.durable.lmdb_writer import LmdbWriter
from dwcp_replica.durable.overlay import Overlay
from dwcp_replica.store.digest import LISTING, RANGE, RangeDigest, load_table
from dwcp_replica.store.layout import EVENT, after
from dwcp_replica.store.records import Target, check_record, check_records
from dwcp_runtime.wire.state import StateRange

MAP_BYTES: Final = 32 * 1024**3
"""The initial address space. It needs no memory or disk space, and doubles when it is full."""
DATA: Final = "data.mdb"
RECORD_OVERHEAD_BYTES: Final = 128
WRITTEN_AT_ONCE: Final = 1000
"""The number of records to write before the event loop can do other work."""
RECENT_MAX: Final = 1024
RECENT_VALUE_BYTES_MAX: Final = 4096
NOW: Final = sys.maxsize
"""Stands for "everything": instead of a checkpoint's index, or of a number of records."""

_TARGET: Final = b"target"


class CommitGuard(Protocol):
    """Makes commits durable (state_files.py)."""

    @property
    def allows_commit(self) -> bool:
        """False while a commit that can wait should wait."""
        ...

    def before_commit(self) -> None:
        """A commit begins."""
        ...

    def after_commit(self) -> None:
        """A commit is complete."""
        ...

    def note_damage(self) -> None:
        """The next start must check all records."""
        ...


class _View:
    """A read transaction."""

    def __init__(self, env: LmdbRecords, transaction: lmdb.Transaction, table: RangeTable) -> None:
        self._env = env
        self.transaction = transaction
        self._table = table
        self.is_open = True

    def table(self) -> RangeTable:
        """See store.records.View."""
        return self._table

    def listing(self, range_: StateRange) -> bytes:
        """See store.records.View."""
        return self._env.nodes_db.get(self.transaction, LISTING + range_.low) or b""

    def records_in(self, range_: StateRange) -> Iterator[tuple[bytes, bytes]]:
        """See store.records.View."""
        walk = self._env.records_db.walk(self.transaction, range_.low, range_.high)
        return ((key, value()) for key, value in walk)

    def close(self) -> None:
        """See store.records.View."""
        if self.is_open:
            self.is_open = False
            self._env.closed(self)


class _HeldNodes:
    """The ranges and listings of the digest: changed ones in memory, and the others on disk."""

    def __init__(self, env: LmdbRecords) -> None:
        self.held: dict[bytes, bytes | None] = {}
        self.changed: dict[bytes, bytes | None] = {}
        self._env = env

    def get(self, name: bytes) -> bytes | None:
        """See digest.DigestNodes."""
        if name in self.held:
            return self.held[name]
        return self._env.stored_node(name)

    def set(self, name: bytes, node: bytes | None) -> None:
        """See digest.DigestNodes."""
        self.held[name] = self.changed[name] = node

    def fail(self) -> NoReturn:
        """See digest.DigestNodes. Raises DiskFailure."""
        if self._env.guard is not None:
            self._env.guard.note_damage()
        raise DiskFailure("a record of the state is damaged: a restart repairs it")


@dataclass(slots=True)
class _Layer:
    """The changes between two checkpoints. None stands for a removed record."""

    index: int
    records: dict[bytes, bytes | None]
    nodes: dict[bytes, bytes | None]
    table: RangeTable

    def add(self, later: _Layer) -> None:
        self.records.update(later.records)
        self.nodes.update(later.nodes)
        self.table = later.table


class LmdbRecords:
    """The state of one member (store.records.StateRecords).

    Use it from one thread only, except `copy_to`.
    """

    def __init__(self, directory: Path, map_bytes: int = MAP_BYTES) -> None:
        self.guard: CommitGuard | None = None
        self.view_bytes_max = sys.maxsize
        """If a commit makes the file grow beyond this size, all views are closed."""
        self.history_bytes_max = sys.maxsize
        """A checkpoint with more new history than this is not written, as if the disk were full."""
        self.failure: str | None = None
        """Why the last commit failed; None if it succeeded."""
        self.unsaved_bytes = 0
        """The size of the changes in memory when the last commit failed."""
        self._directory = directory
        self._is_temporary = False
        self._open(map_bytes)
        self._views: list[_View] = []
        self._copying = threading.Lock()
        self._held = Overlay()
        """The changes that are not committed yet. None stands for a removed record."""
        self._recent: dict[bytes, bytes | None] = {}
        """The last records that were read from disk. A write reads the old one three times."""
        self._skips: tuple[dict[bytes, bytes], ...] = ({}, {})
        """Shortcuts for `_merged`, forwards and backwards. They last until a commit."""
        self._changed: dict[bytes, bytes | None] = {}
        """The changes since the last seal."""
        self._layers: list[_Layer] = []
        self._nodes = _HeldNodes(self)
        self._table = self._load_table()
        """The ranges of the committed state."""
        self._digest = RangeDigest(self.get, self.scan, self._nodes, self._table)
        held = self._meta_db.get(self._read, _TARGET)
        self._target: Target | None = None
        self._writing: LmdbWriter | None = None
        self._before: tuple[bytes, int] | None = None
        """While the file has a part of a write: its header pages and its size before that."""
        if held is not None:
            self._target = msgspec.msgpack.decode(held, type=tuple[int, bytes])

    @classmethod
    def temporary(cls) -> Self:
        """Create an empty state whose file has no name, so that not even a crash leaves it behind.

        Such a file cannot be opened again. A commit that fails raises OSError, and is not undone.
        """
        with TemporaryDirectory() as scratch:
            records = cls(Path(scratch))
        records._is_temporary = True
        return records

    def _open(self, map_bytes: int) -> None:
        self._env = lmdb.open(
            str(self._directory),
            map_size=map_bytes,
            max_dbs=8,
            max_readers=64,
            sync=False,
            metasync=False,
            writemap=False,
            readahead=False,
            meminit=False,
        )
        self.records_db = LmdbTable(self._env, b"records")
        self.nodes_db = LmdbTable(self._env, b"nodes")
        self._meta_db = LmdbTable(self._env, b"meta")
        self._map_bytes = self._env.info()["map_size"]
        self.page_bytes: int = self._env.stat()["psize"]
        self._read = self._env.begin()

    def _load_table(self) -> RangeTable:
        walk = self.nodes_db.walk(self._read, RANGE, after(RANGE))
        table = load_table(node() for _, node in walk)
        if table is None:
            self._env.close()
            raise lmdb.CorruptedError("the digest's ranges are damaged")
        return table

    # --- records ---------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """See store.records.ReadableRecords."""
        held = self._held.values
        if key in held:
            return held[key]
        recent = self._recent
        if key in recent:
            return recent[key]
        value = self.records_db.get(self._read, key)
        if value is None or len(value) <= RECENT_VALUE_BYTES_MAX:
            if len(recent) >= RECENT_MAX:
                recent.clear()
            recent[key] = value
        return value

    def scan(
        self, low: bytes, high: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """See store.records.ReadableRecords."""
        return self._merged(low, high, reverse=reverse, has_values=True)

    def keys(self, low: bytes, high: bytes) -> Iterator[bytes]:
        """See store.records.ReadableRecords."""
        return map(itemgetter(0), self._merged(low, high, reverse=False, has_values=False))

    def _merged(
        self, low: bytes, high: bytes | None, *, reverse: bool, has_values: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        """Combine the records on disk with the changes in memory.

        The store cannot meter the work of passing changed records on disk, because members commit
        at different times. So each passed key remembers the last key of its run, and a deleted
        range is walked only once.
        """
        held = self._held.keys(low, high, reverse=reverse)
        values = self._held.values
        changed_key = next(held, None)
        skips = self._skips[reverse]
        passed: list[bytes] = []
        walk: Walk | None = self.records_db.walk(self._read, low, high, reverse=reverse)
        while walk is not None:
            stored, walk = walk, None
            for key, value in stored:
                if key in values:
                    passed.append(key)
                    if (last := skips.get(key, key)) == key:
                        continue
                    passed.append(last)
                    rest = (low, last) if reverse else (last + b"\0", high)
                    walk = self.records_db.walk(self._read, *rest, reverse=reverse)
                    break
                if passed:
                    skips.update(dict.fromkeys(passed, passed[-1]))
                    passed.clear()
                while changed_key is not None and (changed_key > key) == reverse:
                    yield changed_key, values[changed_key] or b""
                    changed_key = next(held, None)
                yield key, value() if has_values else b""
        if passed:
            skips.update(dict.fromkeys(passed, passed[-1]))
        while changed_key is not None:
            yield changed_key, values[changed_key] or b""
            changed_key = next(held, None)

    def set(self, key: bytes, value: bytes) -> None:
        """See store.records.WritableRecords."""
        check_record(key, value)
        self._hold(key, value)

    def update(self, changes: Mapping[bytes, bytes | None]) -> None:
        """See store.records.WritableRecords."""
        check_records(changes)
        self._digest.will_change(changes)
        self._held.update(changes)
        self._changed.update(changes)

    def remove(self, key: bytes) -> None:
        """See store.records.WritableRecords."""
        if self.get(key) is not None:
            self._hold(key, None)

    def _hold(self, key: bytes, value: bytes | None) -> None:
        self._digest.will_change((key,))
        self._held.set(key, value)
        self._changed[key] = value

    def digest(self) -> bytes:
        """See store.records.WritableRecords. Raises DiskFailure."""
        return self.ranges().table().digest

    def ranges(self) -> RangeDigest:
        """See store.records.StateRecords. Raises DiskFailure."""
        self._digest.flush()
        return self._digest

    def stored_node(self, name: bytes) -> bytes | None:
        """A node of the digest as of the last commit, or None."""
        return self.nodes_db.get(self._read, name)

    def check_order(self) -> None:
        """Read all keys on disk. Raises lmdb.Error if a damaged one is out of order."""
        keys = map(itemgetter(0), self.records_db.walk(self._read, b"", None))
        if any(first >= second for first, second in pairwise(keys)):
            raise lmdb.CorruptedError("the keys are out of order")

    # --- commits ---------------------------------------------------------------------------------

    @property
    def target(self) -> Target | None:
        """See store.records.StateRecords."""
        return self._target

    @property
    def held_bytes(self) -> int:
        """The size of the changes that are not committed yet."""
        held = self._held.values
        sizes = sum(map(len, held)) + sum(len(value or b"") for value in held.values())
        return sizes + len(held) * RECORD_OVERHEAD_BYTES

    @property
    def used_bytes(self) -> int:
        """The size of the database file."""
        return int((self._env.info()["last_pgno"] + 1) * self.page_bytes)

    @property
    def live_bytes(self) -> int:
        """The size of the pages that the committed state needs. A copy is about this large."""
        pages = self.records_db.pages(self._read) + self.nodes_db.pages(self._read)
        return pages * self.page_bytes

    def set_target(self, target: Target | None) -> None:
        """See store.records.StateRecords. Raises DiskFull."""
        before, self._target = self._target, target
        if not self.commit():
            self._target = before
            raise DiskFull("no room to start or end a state transfer: it will be tried again")

    def seal(self, index: int) -> bytes:
        """See store.records.StateRecords. Raises DiskFailure."""
        self.ranges().rebalance()
        self._add_layer(index)
        return self.digest()

    def _add_layer(self, index: int) -> None:
        table = self.ranges().table()
        self._layers.append(_Layer(index, self._changed, self._nodes.changed, table))
        self._changed = {}
        self._nodes.changed = {}

    def commit(self) -> bool:
        """See store.records.StateRecords. Raises DiskFailure."""
        self._writing = None  # its changes are written again
        self._add_layer(NOW)
        return self._write(NOW, NOW) is not None

    def write(self, upto: int) -> int | None:
        """See store.records.StateRecords. Raises DiskFailure."""
        self._merge_layers(upto)
        if self._writing is None and self.guard is not None and not self.guard.allows_commit:
            return None
        return self._write(upto, WRITTEN_AT_ONCE)

    @property
    def is_writing(self) -> bool:
        """See store.records.StateRecords."""
        return self._writing is not None

    def _write(self, upto: int, count_max: int) -> int | None:
        """Continue or start writing. If the map is full, enlarge it and try again."""
        while True:
            try:
                self._writing = self._writing or self._begin(upto)
                if not self._writing.write_some(count_max):
                    return None
            except lmdb.MapFullError:
                self._map_bytes *= 2
                self._undo_write()
            except lmdb.PanicError as error:
                raise DiskFailure(f"the state cannot be written: {error}") from error
            except (lmdb.Error, DiskFull) as error:
                # LMDB reports a short write as an I/O error. Changes that are not committed stay in
                # memory.
                self._undo_write()
                self.failure = f"the state cannot be written to {self._directory} ({error})"
                self.unsaved_bytes = self.held_bytes
                self._close_views()
                return None
            else:
                assert self._before is not None, "something was written"
                if self.used_bytes > max(self._before[1], self.view_bytes_max):
                    self._close_views()
                return self._written()

    def _begin(self, upto: int) -> LmdbWriter:
        if self.guard is not None:
            self.guard.before_commit()
        due = self._due(upto)
        if upto != NOW and _is_history_above(due.records, self.history_bytes_max):
            raise DiskFull("the history would take the log's room: compact it")
        target = None if self._target is None else msgspec.msgpack.encode(self._target)
        changes = {
            self.records_db: due.records,
            self.nodes_db: due.nodes,
            self._meta_db: {_TARGET: target},
        }
        if self._is_temporary:
            self._before = b"", self.used_bytes
        elif self._before is None:
            with _file_errors(), (self._directory / DATA).open("rb") as file:
                self._before = file.read(2 * self.page_bytes), file.seek(0, os.SEEK_END)
        return LmdbWriter(self._env, upto, changes)

    def _due(self, upto: int) -> _Layer:
        """All uncommitted changes up to a checkpoint."""
        due = _Layer(upto, {}, {}, self._table)
        for layer in self._layers[: self._count(upto)]:
            due.add(layer)
        return due

    def _merge_layers(self, upto: int) -> None:
        """Keep only the newest values of stable checkpoints that wait to be written."""
        start = 0 if self._writing is None else self._count(self._writing.upto)
        for _ in range(start + 1, self._count(upto)):
            later = self._layers.pop(start + 1)
            self._layers[start].add(later)
            self._layers[start].index = later.index

    def _count(self, upto: int) -> int:
        """The number of layers up to a checkpoint. A failed commit may have left an extra one."""
        return max((n for n, one in enumerate(self._layers, 1) if one.index <= upto), default=0)

    def _undo_write(self) -> None:
        """Take back the written part, and open the file again. Raises DiskFailure.

        Nobody may read meanwhile. All views are closed, and a running copy is completed first.
        """
        if self._before is None:
            return
        if self._is_temporary:
            raise OSError(errno.ENOSPC, "no room for the state in the temporary directory")
        (header, size_bytes), self._before = self._before, None
        with self._copying, _file_errors():
            self.close()
            with (self._directory / DATA).open("r+b") as file:
                if file.read(len(header)) != header:
                    os.pwrite(file.fileno(), header, 0)
                file.truncate(size_bytes)  # the log needs the space that the attempt has taken
            self._open(self._map_bytes)

    def _written(self) -> int:
        """A write is complete: drop its changes from memory. Returns the checkpoint's index."""
        assert self._writing is not None, "something was written"
        upto = self._writing.upto
        self._writing = None
        written = self._due(upto)
        self._layers = self._layers[self._count(upto) :]
        old, self._read, self._before = self._read, self._env.begin(), None
        self._release(old)
        self._recent.clear()
        self._table = written.table
        self._forget(written)
        self.failure = None
        if self.guard is not None:
            self.guard.after_commit()
        return upto

    def _forget(self, written: _Layer) -> None:
        """Drop written changes from memory, unless they have changed again."""
        later = [*self._layers, _Layer(-1, self._changed, self._nodes.changed, self._table)]
        later = [layer for layer in later if layer.records or layer.nodes]
        gone = written.records.keys() - set().union(*(layer.records for layer in later))
        self._held.drop(gone)
        self._skips = ({}, {})
        for name in written.nodes.keys() - set().union(*(layer.nodes for layer in later)):
            del self._nodes.held[name]

    def view(self) -> _View:
        """See store.records.StateRecords."""
        # During a write, a new transaction would see a part of it.
        view = _View(self, self._read if self._before else self._env.begin(), self._table)
        self._views.append(view)
        return view

    def closed(self, view: _View) -> None:
        """Called by a view that was closed."""
        self._views.remove(view)
        self._release(view.transaction)

    def _release(self, read: lmdb.Transaction) -> None:
        """End a read transaction, unless it is still in use."""
        if read is not self._read and all(view.transaction is not read for view in self._views):
            read.abort()

    def copy_to(self, directory: Path) -> None:
        """Copy the committed state without free pages. Can run in any thread. Raises DiskFull."""
        try:
            with self._copying:
                self._env.copy(str(directory), compact=True)
        except lmdb.Error as error:
            raise DiskFull(f"no room for a copy of the state ({error})") from error

    def replace_file(self, copy: Path) -> None:
        """Continue with a copy of the committed state. Raises OSError and lmdb.Error.

        The old file stays beside `copy` if possible, because deleting a large file takes long.
        """
        self.close()
        with suppress(OSError):
            copy.with_suffix(".old").hardlink_to(self._directory / DATA)
        copy.replace(self._directory / DATA)
        self._open(self._map_bytes)

    def close(self) -> None:
        """Close the database, without syncing it."""
        self._writing = None
        self._close_views()
        self._read.abort()
        self._env.close()

    def _close_views(self) -> None:
        for view in list(self._views):
            view.close()


@contextmanager
def _file_errors() -> Iterator[None]:
    try:
        yield
    except (OSError, lmdb.Error) as error:
        raise DiskFailure(f"cannot open the state's file: {error}") from error


def _is_history_above(records: dict[bytes, bytes | None], limit_bytes: int) -> bool:
    if sum(map(len, filter(None, records.values()))) <= limit_bytes:
        return False  # the usual case, and much faster
    events = (value for key, value in records.items() if value and key[0] == EVENT[0])
    return sum(map(len, events)) > limit_bytes
