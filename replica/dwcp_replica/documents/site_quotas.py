"""Gives each site a share of the documents (docs/design/documents.md, Sites). Sans-IO.

One limit for each site would not do. A hostile site could fill it with different edits at each
member. These could then never take each other's, nor the honest edits that build on them.

So a site's share, and its current rights, apply where an edit *enters*: when it comes from a
client, the log, or a member of its author's site. A member of another site has applied them
already, and there is room for all that the members together can let in.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain, zip_longest
from typing import Final

from dwcp.crdt import Document, DocumentStore, Operation, document_of
from dwcp.crdt.authors import EpochAuthors
from dwcp.crdt.document import DOCUMENT_BYTES, OPERATION_BYTES
from dwcp.crdt.image import bytes_by_payer, content_bytes
from dwcp_replica.documents.quotas import REMOVALS, Quotas, edits_of
from dwcp_replica.store.kv.keystore import KeyStore

_KEPT_BYTES: Final = 512
"""Added for each operation, so that it does not cost more once it is in an image."""
_UNCHECKED_BYTES_MAX: Final = 1024
"""A larger body can take longer to decode than its signature takes to check."""
_NOBODY: Final = ""
"""Pays for authors from before a restore."""


@dataclass(slots=True)
class _Bill:
    """What each site pays for one document: in `total`, and for its first `count` `operations`."""

    generation: int = -1
    count: int = 0
    total: Counter[str] = field(default_factory=Counter)
    operations: Counter[str] = field(default_factory=Counter)
    held: dict[bytes, tuple[str, int]] = field(default_factory=dict)


class SiteQuotas(Quotas):
    """The quotas of a cluster whose `authors` have a policy."""

    refusal = (
        "the author's site has used up its share of the documents, or may no longer write this "
        "one: remove content that the site wrote, or change the policy's prefixes"
    )

    def __init__(self, store: DocumentStore, authors: EpochAuthors) -> None:
        self._owners = authors
        self._bills: dict[str, _Bill] = {}
        self.by_site: Counter[str] = Counter()
        super().__init__(store)

    @property
    def site_bytes(self) -> int:
        """A site's share. The whole is enough even if one site gets it once at each member."""
        policy = self._owners.policy
        assert policy is not None, "a cluster never loses its policy"
        return max(1, self.share_bytes // (policy.size + len(policy.sites) - 1))

    @property
    def site_bytes_max(self) -> int:
        """The limit for edits that a member of another site sends. It holds if sites collude."""
        assert self._owners.policy is not None, "a cluster never loses its policy"
        return int(self._owners.policy.size * REMOVALS * self.site_bytes)

    def follow(self, keys: KeyStore | None) -> None:
        """Ignore a founder's limit for each author, because nobody could change it any more."""

    def usage(self, member: bytes) -> tuple[int, int]:
        """See Quotas."""
        return self.by_site[self._payer(member)], self.site_bytes

    def fullness(self, document: str) -> float:
        """See Quotas: of the fullest site that pays for the document."""
        sites = self._bills.get(document, _Bill()).total
        return max((self.by_site[site] for site in sites if site), default=0) / self.site_bytes

    def by_urgency(self, documents: Sequence[Document]) -> list[Document]:
        """See Quotas. The sites take turns, so that none can keep the others waiting."""
        queues: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
        for at, document in enumerate(documents):
            bill = self._bills.get(document.name, _Bill())
            for site in bill.total:
                queues[site].append((-bill.operations[site].bit_length(), at))
        turns = chain.from_iterable(zip_longest(*(sorted(queues[site]) for site in sorted(queues))))
        return list(dict.fromkeys(documents[turn[1]] for turn in turns if turn))

    def fitting(
        self, operations: Sequence[Operation], *, from_member: bool, sender: bytes = b""
    ) -> tuple[Operation, ...]:
        """See Quotas."""
        kept = []
        used = self.by_site.copy()
        paid: set[tuple[str, str]] = set()
        limits: list[float] = []
        for at, operation in enumerate(operations):
            site = self._owners.site_of(operation.author)
            name = document_of(operation)
            # An unknown key must not even wait for its epoch: nobody would pay for that.
            if site is None or name is None:
                continue
            is_vouched = self._owners.vouches(sender, operation.author)
            if not (is_vouched or self._owners.site_may_write(site, name)):
                continue
            bill = self._bills.get(name) or _Bill()
            if operation.hash() in bill.held or self._is_large_forgery(name, operation):
                kept.append(operation)  # it will change nothing
                continue
            is_new = site not in bill.total and (site, name) not in paid
            after_bytes = used[site] + _cost_bytes(operation) + DOCUMENT_BYTES * is_new
            if is_vouched:
                fits = after_bytes <= self.site_bytes_max
            elif not (fits := after_bytes <= self.site_bytes):
                limits = limits or self._limits(operations, from_member=from_member)
                fits = after_bytes <= limits[at] * self.site_bytes
            if fits:
                used[site] = after_bytes
                paid.add((site, name))
                kept.append(operation)
        return tuple(kept)

    def _is_large_forgery(self, name: str, operation: Operation) -> bool:
        is_large = len(operation.body) > _UNCHECKED_BYTES_MAX
        return is_large and not self._store.find(name).is_signed(operation)

    def remove(self, name: str) -> None:
        """See Quotas."""
        super().remove(name)
        self.by_site.subtract(self._bills.pop(name, _Bill()).total)

    def measure(self, document: Document) -> None:
        """See Quotas."""
        super().measure(document)
        bill = self._bills.setdefault(document.name, _Bill())
        if bill.generation != document.generation:
            self._start_again(bill, document)
        for operation in document.operations(range(bill.count, len(document.graph))):
            site = self._payer(operation.author)
            size_bytes = _cost_bytes(operation)
            bill.operations[site] += size_bytes
            self._charge(bill, site, size_bytes)
        bill.count = len(document.graph)
        # A waiting operation pays in full, because nothing is checked when it is released.
        held = document.held
        for name in bill.held.keys() - held.names():
            site, size_bytes = bill.held.pop(name)
            self._charge(bill, site, -size_bytes)
        for name in held.names() - bill.held.keys():
            bill.held[name] = self._payer(held[name].author), _cost_bytes(held[name])
            self._charge(bill, *bill.held[name])

    def _start_again(self, bill: _Bill, document: Document) -> None:
        """Count only the document's name and its image."""
        for site, size_bytes in list(bill.total.items()):
            self._charge(bill, site, DOCUMENT_BYTES - size_bytes)
        bill.generation, bill.count = document.generation, document.graph.floor
        bill.operations.clear()
        bill.held.clear()
        if document.image is not None:
            for site, size_bytes in bytes_by_payer(document.image, self._payer).items():
                self._charge(bill, site, size_bytes)

    def _charge(self, bill: _Bill, site: str, size_bytes: int) -> None:
        # Each site pays for the name. It stays, even if the site's waiting operations are dropped.
        size_bytes += DOCUMENT_BYTES * (site not in bill.total)
        bill.total[site] += size_bytes
        self.by_site[site] += size_bytes

    def _payer(self, key: bytes) -> str:
        return self._owners.site_of(key) or _NOBODY


def _cost_bytes(operation: Operation) -> int:
    body_bytes = 2 * len(operation.body) + content_bytes(edits_of(operation))
    return OPERATION_BYTES + _KEPT_BYTES + body_bytes
