"""The interface through which simulated members report everything that they do to the checker."""

from __future__ import annotations

from typing import Protocol, TypeVar

from dwcp_protocol.cluster.peer import PeerMessage
from dwcp_protocol.messages.query import Read
from dwcp_replica.consensus.effects import Event, Record
from dwcp_replica.store.store import Outcome

Host_contra = TypeVar("Host_contra", contravariant=True)
"""The simulated member that reports (world/host.py)."""


class Observer(Protocol[Host_contra]):
    """Receives the reports of all members."""

    def started(self, host: Host_contra) -> None:
        """A member has started."""

    def durable(self, host: Host_contra, record: Record) -> None:
        """A member has synced a record."""

    def sent(self, host: Host_contra, message: PeerMessage) -> None:
        """A member sends a message."""

    def executed(
        self, host: Host_contra, index: int, hash_: bytes, outcomes: tuple[Outcome, ...]
    ) -> None:
        """A member has executed an entry."""

    def answered(self, host: Host_contra, operations: tuple[Read, ...]) -> None:
        """A member answers a fast read."""

    def restored(self, host: Host_contra, index: int, state: bytes) -> None:
        """A member has fetched the state at a checkpoint."""

    def digested(self, host: Host_contra, index: int, state: bytes) -> None:
        """A member has computed the digest of its state at a checkpoint."""

    def event(self, host: Host_contra, event: Event) -> None:
        """A member's engine reports an event."""
