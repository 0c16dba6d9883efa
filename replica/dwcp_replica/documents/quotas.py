"""Limits what a member accepts: from each client, and for all documents together.

A limit does not affect validity: usage differs between members, but all must agree on which
operations are valid. So limits, like roles, apply only on admission. A refused operation stays
`local` with its author, or with the member that has it, and is sent again until there is room.

Clients may fill the documents' share. Above it there is room for what other members have accepted
at the same time, and above that for removals, so that users can always free space.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

import msgspec

from dwcp.crdt import BadValue, Document, DocumentStore, Operation, document_of
from dwcp.crdt.document import OPERATION_BYTES
from dwcp.crdt.meter import OverBudget, decode_metered
from dwcp.wire.documents.operations import Add, DeleteElements, Discard, Edit, Make, Remove
from dwcp_replica.store.kv.keystore import KeyStore
from dwcp_runtime.wire.volume import MIB, documents_file_bytes

SHARE_BYTES_MAX: Final = 256 * MIB
"""Members hold all documents in memory."""
BEFORE_REMOVAL: Final = 1.125
"""For edits that the removal of a key builds on. Otherwise their author could not free space."""
FROM_MEMBERS: Final = 1.25
REMOVALS: Final = 1.5
FULL: Final = (
    "the documents' share of the quota is full: remove content or documents, or raise spec.quota"
)


def share_bytes(quota_bytes: int) -> int:
    """The share of all documents, by `Document.size_bytes`, for a cluster with this quota."""
    # With REMOVALS, that is half of their space. The rest is for SQLite's pages and its log.
    return min(documents_file_bytes(quota_bytes) // 3, SHARE_BYTES_MAX)


class Quotas:
    """The size of all documents, and the bytes of each client's operations that were not deleted.

    The documents' thread counts them. Any thread may call `within` and `usage`.
    """

    refusal = FULL
    """Why `fitting` leaves an operation out."""

    def __init__(self, store: DocumentStore) -> None:
        self._store = store
        self._name_of = store.rules.authors.name_of
        self._documents: dict[str, Counter[str]] = {}
        self._clients: Counter[str] = Counter()
        self._sizes: dict[str, int] = {}
        self._version: bytes | None = None
        self.bytes_max = 0
        """The current quota of a client; 0 for no limit."""
        self.used_bytes = 0
        self.share_bytes = SHARE_BYTES_MAX
        for document in store:
            self.renew(document)

    def add(self, document: str, operation: Operation) -> None:
        """Count a stored operation for its author's name, so a new key brings no new quota."""
        client = self._name_of(operation.author)
        self._documents.setdefault(document, Counter())[client] += len(operation.body)
        self._clients[client] += len(operation.body)

    def measure(self, document: Document) -> None:
        """Note the current size of a stored document."""
        self.used_bytes += document.size_bytes - self._sizes.get(document.name, 0)
        self._sizes[document.name] = document.size_bytes

    def renew(self, document: Document) -> None:
        """Count a document again, after a compaction or after it was read from disk."""
        self.measure(document)
        self._clients -= self._documents.pop(document.name, Counter())
        for operation in document.operations():
            self.add(document.name, operation)

    def remove(self, name: str) -> None:
        """Stop counting a deleted document."""
        self.used_bytes -= self._sizes.pop(name, 0)
        self._clients -= self._documents.pop(name, Counter())

    def used(self, author: bytes) -> int:
        """The size of the stored edits of this key's client, in bytes."""
        return self._clients[self._name_of(author)]

    def usage(self, member: bytes) -> tuple[int, int]:  # noqa: ARG002
        """The used and the allowed bytes of the share that concerns this member's operator."""
        return self.used_bytes, self.share_bytes

    def fullness(self, document: str) -> float:  # noqa: ARG002
        """The used part of the share towards which a document counts."""
        return self.used_bytes / self.share_bytes

    def by_urgency(self, documents: Sequence[Document]) -> list[Document]:
        """The order in which to compact. Sizes are rounded, so that members choose alike."""
        return sorted(documents, key=lambda one: -one.operations_bytes.bit_length())

    def fitting(
        self,
        operations: Sequence[Operation],
        *,
        from_member: bool,
        sender: bytes = b"",  # noqa: ARG002
    ) -> tuple[Operation, ...]:
        """The operations for which there is room. `sender` is the sending member's key."""
        limit = FROM_MEMBERS if from_member else 1.0
        sizes = [OPERATION_BYTES + len(operation.body) for operation in operations]
        if self.used_bytes + sum(sizes) <= limit * self.share_bytes:
            return tuple(operations)
        limits = self._limits(operations, from_member=from_member)
        kept = []
        used_bytes = self.used_bytes
        for operation, size, limit in zip(operations, sizes, limits, strict=True):
            if used_bytes + size <= limit * self.share_bytes:
                used_bytes += size
                kept.append(operation)
        return tuple(kept)

    def _limits(self, operations: Sequence[Operation], *, from_member: bool) -> list[float]:
        """The part of a share that each operation may fill."""
        limit = FROM_MEMBERS if from_member else 1.0
        limits = []
        for operation in reversed(operations):
            kinds = _kinds_of_edits(operation, self._store.find(document_of(operation) or ""))
            # A new document takes room, even if its only edit is a removal.
            frees = kinds and kinds <= {Remove, DeleteElements, Discard}
            limits.append(REMOVALS if frees and document_of(operation) in self._sizes else limit)
            if kinds == {Remove}:
                limit = max(limit, BEFORE_REMOVAL)
        return limits[::-1]

    def within(self, operations: Sequence[Operation]) -> tuple[Operation, ...]:
        """The operations that fit their authors' quotas."""
        bytes_max = self.bytes_max
        if not bytes_max:
            return tuple(operations)
        added: Counter[str] = Counter()
        kept = []
        for operation in operations:
            client = self._name_of(operation.author)
            size = len(operation.body)
            if self._clients[client] + added[client] + size <= bytes_max:
                added[client] += size
                kept.append(operation)
        return tuple(kept)

    def follow(self, keys: KeyStore | None) -> None:
        """Read the agreed quota, if there is a state. Call this on the loop that owns the store."""
        if keys is not None and keys.strategies.version != self._version:
            self._version = keys.strategies.version
            self.bytes_max = keys.strategies.settings.author_bytes


def edits_of(operation: Operation) -> Sequence[Edit]:
    """The edits of an operation that was not validated. A malformed one has none."""
    try:
        return decode_metered(operation.body).edits
    except (msgspec.DecodeError, BadValue, OverBudget):
        return ()


def _kinds_of_edits(operation: Operation, document: Document) -> set[type]:
    edits = edits_of(operation)
    # The removal of a map's last key comes with a Make that keeps the map, and adds nothing.
    edits = [e for e in edits if not (isinstance(e, Make) and document.find(e.path, e.kind))]
    # A 2P-set keeps each value that is discarded, even one that it never had.
    return {Add if getattr(edit, "kind", "") == "2p-set" else type(edit) for edit in edits}
