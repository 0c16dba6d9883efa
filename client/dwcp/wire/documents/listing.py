"""The request for a page of documents' names, and a member's signed answer."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from heapq import heapify, heappop
from itertools import islice
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from dwcp.wire.documents.gossip import AnyName
from dwcp.wire.documents.operations import DocumentName
from dwcp.wire.signing import ZERO_HASH, Count, Hash, Scope, Signature

NAMES_MAX: Final = 1000


class ListQuery(Struct, frozen=True):
    """Asks for the first `limit` names that start with `prefix` and are greater than `after`."""

    prefix: AnyName
    after: AnyName
    limit: Annotated[int, Meta(ge=1, le=NAMES_MAX)]
    nonce: Hash

    def select(
        self, names: Iterable[str], readable: Callable[[str], bool] = lambda _: True
    ) -> tuple[str, ...]:
        """The names that answer this query, and one more if there is another page."""
        matching = list({n for n in names if n > self.after and n.startswith(self.prefix)})
        # Sorting all names would hold the interpreter lock, and so delay the member's votes.
        heapify(matching)
        in_order = (heappop(matching) for _ in range(len(matching)))
        return tuple(islice(filter(readable, in_order), self.limit + 1))


class NamesPage(Struct, frozen=True, array_like=True):
    """What `ListQuery.select` gives for one member's documents, and that member's epoch."""

    names: Annotated[tuple[DocumentName, ...], Meta(max_length=NAMES_MAX + 1)]
    epoch: Count
    sig: Signature

    def signing_bytes(self, genesis: bytes, client: bytes, query: ListQuery) -> bytes:
        """The bytes that the member signs. They name the client, whose rights chose the names."""
        payload = msgspec.msgpack.encode((client, query, self.names, self.epoch))
        return Scope(genesis, ZERO_HASH).signing_bytes("document-names", payload)
