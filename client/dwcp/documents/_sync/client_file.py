"""Decides when a client writes the operations of its documents to disk.

The client's own operations are written at once, because nobody else has them yet. Operations that
it receives from members can be fetched again after a crash. They are therefore collected in memory,
and the `Synchronizer` saves them in batches on another thread.

A client's file has one more table than a member's. `cluster_facts` holds what the client has
learned from the cluster, and needs when it starts offline: the epoch records and the conflict
strategies.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from dwcp_protocol.crdt import Operation
from dwcp_protocol.messages.documents.strategies import StrategyRule
from dwcp_protocol.messages.epoch_chain import (
    CertifiedRecord,
    RecordChain,
    read_records,
    records_file,
)
from dwcp_runtime.documents.errors import DocumentFileFull
from dwcp_runtime.documents.file import DocumentFile

_log = logging.getLogger("dwcp")


class ClientFile(DocumentFile):
    """A document file with a queue of received operations that are not saved yet."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._queued: list[tuple[str, Operation]] = []
        """Received operations, each with the name of its document."""
        self._saving: list[tuple[str, Operation]] = []
        """The batch that `save_queued` has handed to the other thread."""
        self._saved_epoch = 0

    def has_unsent(self) -> bool:
        """True if some edits are not safe yet. This is much faster than loading the documents."""
        with self._transaction() as db:
            return bool(db.execute("SELECT 1 FROM waiting LIMIT 1").fetchall())

    def records(self, genesis: bytes) -> tuple[CertifiedRecord, ...]:
        """The saved epoch records, if they belong to this cluster. The caller must verify them."""
        data = self._read_fact("records")
        if not data.startswith(genesis):
            return ()
        return read_records(data.removeprefix(genesis))

    def save_records(self, chain: RecordChain) -> None:
        """Save the epoch records, if there are new ones."""
        if chain.current.epoch == self._saved_epoch:
            return
        if self._save_fact("records", chain.genesis.hash() + records_file(chain.shortest())):
            self._saved_epoch = chain.current.epoch

    def strategies(self) -> tuple[StrategyRule, ...]:
        """The saved conflict strategies. Like the documents, they outlast a cluster's restore."""
        data = self._read_fact("strategies")
        return msgspec.msgpack.decode(data, type=tuple[StrategyRule, ...]) if data else ()

    def save_strategies(self, rules: tuple[StrategyRule, ...]) -> None:
        """Save the conflict strategies, if they have changed."""
        self._save_fact("strategies", msgspec.msgpack.encode(rules))

    def _read_fact(self, name: str) -> bytes:
        """Return a saved value. It is empty if the row is missing or damaged."""
        with self._transaction() as db:
            if not db.execute("PRAGMA table_info(cluster_facts)").fetchall():
                return b""
            rows = db.execute("SELECT value, crc FROM cluster_facts WHERE name = ?", (name,))
            for value, crc in rows.fetchall():
                if zlib.crc32(value) == crc:
                    return bytes(value)
        return b""

    def _save_fact(self, name: str, value: bytes) -> bool:
        """Save a value. Returns False if the disk is full, which must not stop the client."""
        try:
            if self._read_fact(name) == value:
                return True
            with self._transaction() as db:
                db.execute(
                    "CREATE TABLE IF NOT EXISTS cluster_facts("
                    "name TEXT PRIMARY KEY, value BLOB NOT NULL, crc INTEGER NOT NULL)"
                )
                row = (name, value, zlib.crc32(value))
                db.execute("INSERT OR REPLACE INTO cluster_facts VALUES (?, ?, ?)", row)
        except DocumentFileFull as error:
            _log.warning("the cluster's %s are not saved for offline work yet: %s", name, error)
            return False
        return True

    def queue(self, name: str, operations: Iterable[Operation]) -> None:
        """Add received operations of a document to the next batch."""
        self._queued += [(name, operation) for operation in operations]

    async def save_queued(self) -> None:
        """Write the queued operations, without blocking the event loop."""
        if not self._queued:
            return
        self._saving = self._queued
        self._queued = []
        await asyncio.to_thread(self.append, self._saving)
        self._saving = []

    def save_own(self, name: str, operations: Sequence[Operation]) -> None:
        """Write the client's own operations now, and mark them as not confirmed by the cluster."""
        own = [(name, operation) for operation in operations]
        hashes = [operation.hash() for operation in operations]
        # Write the received operations too. Our own operations may depend on them, and an
        # operation cannot be loaded without its dependencies.
        self.append([*self._saving, *self._queued, *own], hashes)
        self._saving = []
        self._queued = []

    def remove_own(self, name: str, operations: Sequence[Operation]) -> None:
        """Undo `save_own`. Unlike `replace`, this leaves the document with its cluster."""
        encoded = {msgspec.msgpack.encode(operation) for operation in operations}
        hashes = [(operation.hash(),) for operation in operations]
        with self._transaction() as db:
            rows = db.execute("SELECT number, operation FROM operations WHERE name = ?", (name,))
            numbers = [(number,) for number, data in rows if data in encoded]
            db.executemany("DELETE FROM operations WHERE number = ?", numbers)
            db.executemany("DELETE FROM waiting WHERE hash = ?", hashes)

    def drop_queued(self, name: str) -> None:
        """Forget a document's unsaved operations. Call this before overwriting the document."""
        # Change the lists in place, so that the saving thread sees the change. That thread may be
        # waiting for the file's lock, and would otherwise go on to write the dropped operations.
        for rows in (self._queued, self._saving):
            rows[:] = [(document, operation) for document, operation in rows if document != name]

    def close(self) -> None:
        """Write the queued operations, and close the file."""
        if self._queued:
            self.append(self._queued)
            self._queued.clear()
        super().close()
