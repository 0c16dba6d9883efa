"""Who may write documents: the clients that the epoch record lists. All replicas agree on it."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from dwcp.wire.records import EpochRecord


class EpochAuthors:
    """The authors of each epoch, implementing dwcp.crdt.Authors."""

    def __init__(self, records: Iterable[EpochRecord]) -> None:
        self._newest = -1
        self._epochs: list[int] = []
        """The epochs in which the clients changed."""
        self._clients: list[frozenset[bytes]] = []
        for record in records:
            self.add(record)

    def add(self, record: EpochRecord) -> None:
        """Add a later record. The epochs that it skips had the clients of the record before."""
        if record.epoch <= self._newest:
            return
        clients = frozenset(client.key for client in record.clients)
        if self._clients[-1:] != [clients]:
            self._clients.append(clients)
            self._epochs.append(record.epoch)
        self._newest = record.epoch

    def may_write(self, document: str, author: bytes, epoch: int) -> bool | None:  # noqa: ARG002
        """See dwcp.crdt.Authors. Returns None if the epoch is not known yet."""
        position = bisect_right(self._epochs, epoch) - 1
        return None if position < 0 or epoch > self._newest else author in self._clients[position]
