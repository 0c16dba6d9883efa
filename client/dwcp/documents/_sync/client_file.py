"""Decides when a client writes the operations (signed edits) of its documents to disk.

The client's own operations are written at once, because nobody else has them yet. Operations that
it receives from members can be fetched again after a crash. They are therefore collected in memory,
and the `Synchronizer` saves them in batches on another thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import Path

from dwcp.crdt import Operation
from dwcp.documents.file import DocumentFile


class ClientFile(DocumentFile):
    """A document file with a queue of received operations that are not saved yet."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._queued: list[tuple[str, Operation]] = []
        """Received operations, each with the name of its document."""
        self._saving: list[tuple[str, Operation]] = []
        """The batch that `save_queued` has handed to the other thread."""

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
