"""Whose share of a queue a client uses: its own, or that of its site.

A site creates its own clients, so it could multiply any limit for one client.
"""

from __future__ import annotations

from collections import Counter
from functools import lru_cache

from dwcp.wire.decoders import decoder_of
from dwcp.wire.records import EpochRecord
from dwcp.wire.signing import digest
from dwcp.wire.sites import Sites


class Shares:
    """The owners of one record's client keys. Without sites, each key is its own owner."""

    def __init__(self, extension: bytes) -> None:
        lists = decoder_of(Sites)(extension).lists if extension else ()
        self.sites = len(lists)
        self.owners: dict[bytes, bytes] = {}
        """The site of each client. It is a hash, so that it cannot equal a key."""
        self.members: dict[bytes, bytes] = {}
        """The site of each member. Their own requests do not count towards its share."""
        self._clients: dict[bytes, tuple[bytes, ...]] = {}
        for one in lists:
            owner, keys = digest("share", one.site.encode()), tuple(c.key for c in one.clients)
            self.owners |= dict.fromkeys(keys, owner)
            self.members |= {listed.member.identity: owner for listed in one.members}
            self._clients |= dict.fromkeys(keys, keys)

    def owner(self, client: bytes) -> bytes:
        """The owner of this key."""
        return self.owners.get(client, client)

    def room(self, held: Counter[bytes], client: bytes, client_max: int, total_max: int) -> int:
        """How much more a client may hold, within its own limit and its site's equal share."""
        room = client_max - held[client]
        if (keys := self._clients.get(client)) is None:
            return room
        return min(room, total_max // self.sites - sum(held.get(key, 0) for key in keys))


_shares = lru_cache(maxsize=8)(Shares)


def shares_of(record: EpochRecord) -> Shares:
    """The shares under a verified record."""
    return _shares(record.extension)
