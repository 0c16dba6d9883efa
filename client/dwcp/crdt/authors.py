"""Who may write documents: the clients that the epoch record lists. All replicas agree on it.

With sites, the record also says which documents a client may write, and whose client it is.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

from dwcp.wire.records import EpochRecord
from dwcp.wire.sites import Policy, sites_of

_KEY_PREFIX: Final = "documents/"

_Rights = tuple[tuple[str, ...], ...]
"""Lists of prefixes. A document's key must match one of each list."""


class EpochAuthors:
    """The authors of each epoch, implementing dwcp.crdt.Authors. `policy` is the newest, if any."""

    def __init__(self, records: Iterable[EpochRecord]) -> None:
        self._newest = -1
        self._epochs: list[int] = []
        """The epochs in which the clients or their rights changed."""
        self._clients: list[dict[bytes, _Rights]] = []
        self._sites: dict[bytes, str] = {}
        self.policy: Policy | None = None
        for record in records:
            self.add(record)

    def add(self, record: EpochRecord) -> None:
        """Add a later record. The epochs that it skips had the clients of the record before."""
        if record.epoch <= self._newest:
            return
        clients: dict[bytes, _Rights] = {client.key: () for client in record.clients}
        if (sites := sites_of(record)) is not None:
            if self.policy is None and sites.approvals:
                # The founder may have kept all earlier keys, and can sign for their epochs.
                founder = sites.policy.founder or sites.approvals[0].site
                self._sites = {key: founder for earlier in self._clients for key in earlier}
            self._sites.update(sites.owners())
            self.policy = sites.policy
            for listed in sites.lists:
                prefixes = self._prefixes(listed.site)
                clients |= {client.key: (prefixes, client.write) for client in listed.clients}
        if self._clients[-1:] != [clients]:
            self._clients.append(clients)
            self._epochs.append(record.epoch)
        self._newest = record.epoch

    def may_write(self, document: str, author: bytes, epoch: int) -> bool | None:
        """See dwcp.crdt.Authors. Returns None if the epoch is not known yet."""
        position = bisect_right(self._epochs, epoch) - 1
        if position < 0 or epoch > self._newest:
            return None
        rights = self._clients[position].get(author)
        return rights is not None and all(map((_KEY_PREFIX + document).startswith, rights))

    def site_of(self, key: bytes) -> str | None:
        """The site that last listed this member or client. Any thread may call it."""
        return self._sites.get(key)

    def site_may_write(self, site: str, document: str) -> bool:
        """True if the newest policy lets the site write this document."""
        return (_KEY_PREFIX + document).startswith(self._prefixes(site))

    def vouches(self, member: bytes, author: bytes) -> bool:
        """True if the two keys belong to different sites, so that one of them is honest.

        An edit that such a member sends is accepted by all honest members (documents.md, Sites).
        """
        sites = self.site_of(member), self.site_of(author)
        return None not in sites and sites[0] != sites[1]

    def _prefixes(self, site: str) -> tuple[str, ...]:
        prefixes = self.policy.prefixes if self.policy else ()
        return tuple(one.prefix for one in prefixes if site in one.write)
