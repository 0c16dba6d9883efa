"""Computes digests of documents, so that two members can cheaply find out which documents differ.

Members compare their documents regularly. Sending the version of every document each time would
cost too much. The documents are therefore grouped into *parts* by the hash of their names, and each
part has one digest. Members exchange versions only for the parts whose digests differ.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dwcp.crdt import Document
from dwcp.wire.signing import digest
from dwcp_runtime.wire.gossip import PARTS, VERSIONS_MAX, Version, Versions, part_of

_EMPTY: Final = digest("document-versions")


class Parts:
    """The versions of all documents, by part. A part's digest is computed when it is needed."""

    def __init__(self) -> None:
        self._documents: list[dict[str, Document]] = [{} for _ in range(PARTS)]
        self._digests: list[bytes | None] = [_EMPTY] * PARTS

    def note(self, document: Document) -> None:
        """Note that a document is new or has changed."""
        part = part_of(document.name)
        self._documents[part][document.name] = document
        self._digests[part] = None

    def remove(self, name: str) -> None:
        """Forget a deleted document."""
        self._documents[part_of(name)].pop(name, None)
        self._digests[part_of(name)] = None

    def digests(self) -> tuple[bytes, ...]:
        """The digests of all parts, in order."""
        return tuple(self._digest(part) for part in range(PARTS))

    def root(self) -> bytes:
        """One digest of all parts."""
        return digest("document-parts", *self.digests())

    def state(self, name: str) -> bytes | None:
        """The version of a document, or None if there is no such document."""
        document = self._documents[part_of(name)].get(name)
        return None if document is None else document.graph.state()

    def names(self, part: int, low: str, high: str) -> list[str]:
        """The part's document names in [low, high), sorted. An empty `high` means no limit."""
        names = sorted(self._documents[part])
        return [name for name in names if low <= name and (not high or name < high)]

    def versions(self, part: int) -> Iterator[Versions]:
        """Yield messages with the versions of all documents in a part.

        Each message covers a range of names. There are no gaps between the ranges.
        """
        documents = self._documents[part]
        names = self.names(part, "", "")
        low = ""
        for at in range(0, max(1, len(names)), VERSIONS_MAX):
            chunk = names[at : at + VERSIONS_MAX]
            rest = names[at + VERSIONS_MAX : at + VERSIONS_MAX + 1]
            high = rest[0] if rest else ""
            versions = tuple(Version(name, documents[name].graph.state()) for name in chunk)
            yield Versions(part, low, high, versions)
            low = high

    def _digest(self, part: int) -> bytes:
        known = self._digests[part]
        if known is None:
            documents = self._documents[part]
            pieces = []
            for name in sorted(documents):
                pieces += [name.encode(), documents[name].graph.state()]
            known = digest("document-versions", *pieces)
            self._digests[part] = known
        return known
