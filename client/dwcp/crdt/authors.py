"""Who may write documents: the clients that the epoch record lists. All replicas agree on it.

The record also says which documents a client may write, and with sites whose client it is.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

from dwcp.wire.records import EpochRecord
from dwcp.wire.sites import Policy, rights_in, sites_of

_KEY_PREFIX: Final = "documents/"


class EpochAuthors:
    """The authors of each epoch, implementing dwcp.crdt.Authors. `policy` is the newest, if any."""

    def __init__(self, records: Iterable[EpochRecord]) -> None:
        self._newest = -1
        self._epochs: list[int] = []
        """The epochs in which the clients or their rights changed."""
        self._clients: list[dict[bytes, tuple[str, ...]]] = []
        """For each of these epochs, the prefixes that each key may write."""
        self._names: dict[bytes, str] = {}
        self._sites: dict[bytes, str] = {}
        self.policy: Policy | None = None
        for record in records:
            self.add(record)

    def add(self, record: EpochRecord) -> None:
        """Add a later record. The epochs that it skips had the clients of the record before."""
        if record.epoch <= self._newest:
            return
        self._names.update({client.key: client.name for client in record.clients})
        clients = {key: rights.write for key, rights in rights_in(record).items()}
        if (sites := sites_of(record)) is not None:
            if self.policy is None and sites.approvals:
                # The founder may have kept all earlier keys, and can sign for their epochs.
                founder = sites.policy.founder or sites.approvals[0].site
                self._sites = {key: founder for earlier in self._clients for key in earlier}
            self._sites.update(sites.owners())
            self.policy = sites.policy
        if self._clients[-1:] != [clients]:
            self._clients.append(clients)
            self._epochs.append(record.epoch)
        self._newest = record.epoch

    def may_write(self, document: str, author: bytes, epoch: int) -> bool | None:
        """See dwcp.crdt.Authors. Returns None if the epoch is not known yet."""
        position = bisect_right(self._epochs, epoch) - 1
        if position < 0 or epoch > self._newest:
            return None
        writable = self._clients[position].get(author, ())
        return (_KEY_PREFIX + document).startswith(writable)

    def name_of(self, author: bytes) -> str:
        """See dwcp.crdt.Authors. Any thread may call it."""
        return self._names.get(author, "")

    def site_of(self, key: bytes) -> str | None:
        """The site that last listed this member or client. Any thread may call it."""
        return self._sites.get(key)

    def site_may_write(self, site: str, document: str) -> bool:
        """True if the newest policy lets the site write this document."""
        writable = self.policy.writable_by(site) if self.policy else ()
        return (_KEY_PREFIX + document).startswith(writable)

    def vouches(self, member: bytes, author: bytes) -> bool:
        """True if the two keys belong to different sites, so that one of them is honest.

        An edit that such a member sends is accepted by all honest members (documents.md, Sites).
        """
        sites = self.site_of(member), self.site_of(author)
        return None not in sites and sites[0] != sites[1]
