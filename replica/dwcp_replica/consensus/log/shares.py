"""Whose share of a queue a client uses: its own, or that of its site.

A site creates its own clients, so it could multiply any limit for one client.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from dwcp.limits import Owner
from dwcp.wire.records import EpochRecord
from dwcp.wire.sites import sites_of

SHARES_MIN: Final = 4
"""An owner may fill a quarter of a queue, or less if there are more sites."""
RECORDS_REMEMBERED_MAX: Final = 64


class KeyOwners:
    """The owners of one record's keys."""

    def __init__(self, record: EpochRecord) -> None:
        self.record = record
        sites = sites_of(record)
        site_lists = sites.lists if sites else ()
        self.sites = len(site_lists)
        self.owners = {
            client.key: Owner("site", site_list.site)
            for site_list in site_lists
            for client in site_list.clients
        }
        """The site of each client. Empty without sites."""
        self.members = {
            listed.member.identity: Owner("site", site_list.site)
            for site_list in site_lists
            for listed in site_list.members
        }
        """The site of each member. Their own requests do not count towards its share."""
        self._all = {member.identity: Owner("member", member.name) for member in record.members}
        for client in record.clients:
            self._all[client.key] = self.owners.get(client.key, Owner("client", client.name))

    def owner(self, key: bytes) -> Owner:
        """The site, client or member that owns a key. A revoked key is its own owner."""
        return self._all.get(key) or Owner("client", key.hex())

    def room(self, held: Counter[bytes], client: bytes, total_max: int) -> int:
        """How much more a client may add to a queue, of which each key holds so much."""
        owner = self.owner(client)
        used = sum(count for key, count in held.items() if self.owner(key) == owner)
        return min(total_max // max(self.sites, SHARES_MIN) - used, total_max - held.total())


_remembered: dict[int, KeyOwners] = {}


def shares_of(record: EpochRecord) -> KeyOwners:
    """The shares under a verified record."""
    # By identity, because hashing a record takes too long for each request. The shares keep their
    # record alive, so no other object gets its id.
    if (shares := _remembered.get(id(record))) is None:
        if len(_remembered) >= RECORDS_REMEMBERED_MAX:
            _remembered.clear()
        shares = _remembered[id(record)] = KeyOwners(record)
    return shares
