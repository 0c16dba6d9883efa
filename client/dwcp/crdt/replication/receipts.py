"""A client's outbox, which keeps its operations (signed edits) until enough members have them.

A member signs a *receipt* when it has stored an operation. Up to d members may lie or be down. So
if d+1 members have signed, at least one of them works, and passes the operation on to the others.
The operation is then *safe*. Until then, the client sends it again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from dwcp.crdt.coverage import Coverage, dot_of
from dwcp.errors import NotExecuted
from dwcp.wire.documents.operations import (
    Operation,
    Receipt,
    decode_operation_header,
    receipt_signing_bytes,
)
from dwcp.wire.quorum import faulty_max
from dwcp.wire.signing import SIGNATURE_BYTES, Scope, Signer, Verifier

OUTBOX_MAX: Final = 10_000


@dataclass(frozen=True, slots=True)
class Voters:
    """The identity keys of an epoch's members, by number, and the scope of their signatures."""

    epoch: int
    scope: Scope
    keys: Sequence[bytes]
    trust: str = "Byzantine"

    @property
    def faults_max(self) -> int:
        """d, the number of members that may lie or be down."""
        return faulty_max(len(self.keys), self.trust)


def make_receipt(
    document: str, operation: bytes, member: int, voters: Voters, signer: Signer
) -> Receipt:
    """Sign a receipt. The member must have stored the operation durably."""
    unsigned = Receipt(document, operation, voters.epoch, member, bytes(SIGNATURE_BYTES))
    sig = signer.sign(receipt_signing_bytes(voters.scope, unsigned))
    return Receipt(document, operation, voters.epoch, member, sig)


class OutboxFull(NotExecuted):
    """Too many operations wait for receipts. Reconnect to the cluster before you edit more."""


@dataclass(slots=True)
class _Waiting:
    operation: Operation
    members: set[int] = field(default_factory=set)


@dataclass(slots=True)
class Outbox:
    """An author's operations of one document, until d+1 members of the epoch have stored them.

    Receipts of an earlier epoch no longer count. After a change of members, ask for new ones.
    """

    document: str
    voters: Voters
    verifier: Verifier
    doubtful: int = 0
    """How many operations have left the outbox without proof that they are stored."""
    reported: int = 0
    """How many of the `doubtful` operations the application has been told about."""
    is_deleted: bool = False
    _waiting: dict[bytes, _Waiting] = field(default_factory=dict)

    def add(self, operation: Operation) -> None:
        """Add an operation. Store the outbox durably before you send it. Raises OutboxFull."""
        self.check_capacity()
        self._waiting.setdefault(operation.hash(), _Waiting(operation))

    def replace(self, old: Sequence[Operation], new: Sequence[Operation]) -> None:
        """Replace operations that were signed again. Any that are left out add to `doubtful`."""
        for operation in old:
            del self._waiting[operation.hash()]
        for operation in new:
            self.add(operation)
        self.doubtful += len(old) - len(new)

    def compacted(self, coverage: Coverage) -> None:
        """Remove the operations that are covered by a snapshot on which the members have agreed.

        They are usually safe. But for very old ones, the snapshot can no longer prove that it
        contains them (see `coverage`). These add to `doubtful`.
        """
        for name, waiting in list(self._waiting.items()):
            dot = dot_of(waiting.operation.author, decode_operation_header(waiting.operation.body))
            if coverage.covers(dot):
                del self._waiting[name]
                if not coverage.proves(dot):
                    self.doubtful += 1

    def check_capacity(self) -> None:
        """Raise OutboxFull if too many operations wait already."""
        if len(self._waiting) >= OUTBOX_MAX:
            raise OutboxFull(
                f"{OUTBOX_MAX} operations wait for receipts: connect to more members first"
            )

    def unsafe(self) -> list[Operation]:
        """The operations that have to be sent again, in the order in which they were made."""
        return [waiting.operation for waiting in self._waiting.values()]

    def receive(self, receipt: Receipt) -> bool:
        """Count a receipt, if it is valid. Returns True if it made the operation safe."""
        waiting = self._waiting.get(receipt.operation)
        if waiting is None or not self._valid(receipt):
            return False
        waiting.members.add(receipt.member)
        # Up to d members may confirm an operation and then lose it. With d+1 receipts, every quorum
        # includes a member that has confirmed it. Backups and new members rely on that.
        if len(waiting.members) <= self.voters.faults_max:
            return False
        del self._waiting[receipt.operation]
        return True

    def change_epoch(self, voters: Voters) -> None:
        """Count receipts of the new epoch's members. Operations that are already safe stay safe."""
        self.voters = voters
        for waiting in self._waiting.values():
            waiting.members.clear()

    def _valid(self, receipt: Receipt) -> bool:
        voters = self.voters
        # A member's number means another key in another epoch, and removed members no longer
        # gossip.
        if receipt.document != self.document or receipt.epoch != voters.epoch:
            return False
        if receipt.member >= len(voters.keys):
            return False
        message = receipt_signing_bytes(voters.scope, receipt)
        return self.verifier.verify(voters.keys[receipt.member], message, receipt.sig)
