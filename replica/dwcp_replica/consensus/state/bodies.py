"""Bodies of entries that are not in the log, but that the next view or epoch may start with."""

from __future__ import annotations

from typing import Final

from dwcp_replica.consensus.budget import OBJECT_BYTES, Budget, BudgetedDict
from dwcp_runtime.wire.log import batch_digest

WANTED_MAX: Final = 1024
"""The maximum number of bodies that are being fetched."""


class BodyCache:
    """Fetched bodies, and those of entries that were replaced in the log, by digest.

    Invariants:

    - A body matches the digest under which it is kept.
    - A body counts towards the share of its sender, so a liar can only push out its own.
    """

    def __init__(self, budget: Budget) -> None:
        self._bodies: BudgetedDict[bytes, bytes] = BudgetedDict(budget)
        self._wanted: set[bytes] = set()
        self.since_ms = 0
        """Since when bodies have been missing."""

    def __len__(self) -> int:
        return len(self._bodies)

    def get(self, batch: bytes) -> bytes | None:
        """Return the body with this digest, or None."""
        return self._bodies.get(batch)

    def keep(self, sender: int, batch: bytes, body: bytes) -> None:
        """Keep a body. If necessary, it replaces older ones from the same sender."""
        self._bodies.replace_oldest(batch, body, sender, len(body) + OBJECT_BYTES)

    def want(self, batches: tuple[bytes, ...], now_ms: int) -> None:
        """Note that these bodies are being fetched.

        Answers to earlier requests still count. Several possible starts may wait for bodies, and
        those of a lying member's start may never come.
        """
        if not self._wanted:
            self.since_ms = now_ms
        wanted = self._wanted.union(batches)
        self._wanted = wanted if len(wanted) <= WANTED_MAX else set(batches)

    def receive(self, sender: int, body: bytes) -> bool:
        """Keep a body that a member sent. Returns False if it was not asked for."""
        batch = batch_digest(body)
        if batch not in self._wanted:
            return False
        self._wanted.discard(batch)
        self.keep(sender, batch, body)
        return True

    def stop_fetching(self) -> None:
        """Accept no more bodies, because the view that needed them has begun."""
        self._wanted.clear()
