"""Shares a limited number of connections between clients."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from dwcp_replica.consensus.log.shares import Shares

RESERVED_PART: Final = 8
FEW_CONNECTIONS: Final = 8
SITE_CONNECTIONS_MAX: Final = 256
"""Each can hold an incomplete request in memory."""


class ConnectionLimit:
    """Counts connections. The last eighth of `count_max` is reserved for clients with few."""

    def __init__(self, count_max: int) -> None:
        self._count_max = count_max
        self._count = 0
        self._held: Counter[bytes] = Counter()

    @property
    def is_full(self) -> bool:
        """True if no client may connect."""
        return self._count >= self._count_max

    def has_room(self, client: bytes, shares: Shares) -> bool:
        """True if this client may open another connection."""
        if shares.sites:
            share = min(SITE_CONNECTIONS_MAX, self._count_max // shares.sites)
            return not self.is_full and self._held[shares.owner(client)] < share
        # Without a reserve, one client that leaks connections would lock all others out.
        reserved = self._count_max // RESERVED_PART if self._held[client] >= FEW_CONNECTIONS else 0
        return self._count < self._count_max - reserved

    @contextmanager
    def holding(self, client: bytes, shares: Shares) -> Iterator[None]:
        """Count a connection while the block runs."""
        client = shares.owner(client)
        self._count += 1
        self._held[client] += 1
        try:
            yield
        finally:
            self._count -= 1
            self._held[client] -= 1
            if not self._held[client]:
                del self._held[client]
