"""What the clients of sites may do. It follows from the epoch record alone."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dwcp.keys import key_range
from dwcp.wire.operations import Access, Grant
from dwcp.wire.sites import Sites

MACHINE_KEY: Final = b"machine/"
"""With sites, a user's machine has the rights and the quota of this key."""
_SITE: Final = b"the site "


class SiteRights:
    """The permissions of each client, and its site as the owner of leases."""

    def __init__(self, sites: Sites) -> None:
        self.access: dict[bytes, Access] = {}
        self.owners: dict[bytes, bytes] = {}
        """The `StoredLease.owner` of each client's new leases. It outlasts the site's keys."""
        self._sites = {_SITE + listed.site.encode() for listed in sites.lists}
        self.count = len(sites.policy.sites)
        self._founder = _SITE + (sites.policy.founder or "").encode()
        for listed in sites.lists:
            allowed = {one.prefix for one in sites.policy.prefixes if listed.site in one.write}
            for client in listed.clients:
                written = _intersection(allowed, client.write)
                grants = (
                    Grant(*key_range(None, b"", one), read=one in client.read, write=one in written)
                    for one in sorted({*client.read, *written})
                )
                self.access[client.key] = Access(grants=tuple(grants))
                self.owners[client.key] = _SITE + listed.site.encode()

    def site_of(self, owner: bytes) -> bytes | None:
        """The site of a lease with this owner, or None if it is gone.

        A lease from before the first policy names a client, which its founder may have replaced.
        """
        site = owner if owner.startswith(_SITE) else self.owners.get(owner, self._founder)
        return site if site in self._sites else None


def _intersection(some: Iterable[str], others: tuple[str, ...]) -> set[str]:
    """The prefixes of the keys that have a prefix from each list."""
    return {max(a, b) for a in some for b in others if a.startswith(b) or b.startswith(a)}
