"""Operations that members themselves put into the log: reports and votes.

A member sends each of them alone in an envelope, in session 0, signed with its identity key. It is
then ordered like a client's request, so a primary cannot ignore it for long.
"""

from __future__ import annotations

import msgspec

from dwcp.wire.documents.frontiers import FrontierVote, FrontierVoted
from dwcp.wire.envelope import Envelope, EnvelopeBody, envelope_signing_bytes
from dwcp.wire.operations import Failure, MemberOperation
from dwcp.wire.records import EpochRecord
from dwcp.wire.reports import (
    DiskReport,
    DiskReported,
    FailureReport,
    FailureReported,
    LeaseVote,
    LeaseVoted,
    NetworkReported,
)
from dwcp.wire.signing import Signer
from dwcp_replica.store.failed_steps import FailedSteps
from dwcp_replica.store.kv.keystore import KeyStore
from dwcp_replica.store.modes import ModeTable
from dwcp_replica.store.refusals import Refusal
from dwcp_replica.store.sessions import RefusalReason


def member_envelope(genesis: bytes, signer: Signer, operation: MemberOperation) -> Envelope:
    """Sign a member's operation for the cluster whose genesis has this hash."""
    body = msgspec.msgpack.encode(EnvelopeBody(0, 0, 0, (operation,)))
    return Envelope(signer.public_key, body, signer.sign(envelope_signing_bytes(genesis, body)))


class MemberOperations:
    """Executes the operations of members."""

    def __init__(self, modes: ModeTable, keys: KeyStore, failed: FailedSteps) -> None:
        self._failed = failed
        self._modes = modes
        self._frontiers = keys.frontiers
        self._leases = keys.leases
        self._keys = keys

    def check(self, envelope: Envelope, body: EnvelopeBody) -> Refusal | None:
        """Check an envelope whose signer is not a client. Returns None if it may be executed."""
        return self._modes.check(envelope, body)

    def stale(self, envelope: Envelope, body: EnvelopeBody) -> Refusal | None:
        """Check whether a newer operation of the member has replaced this one.

        Returns None if not.
        """
        operation = body.operations[0]
        if isinstance(operation, LeaseVote):
            failure = self._leases.stale(envelope.client, operation)
        elif isinstance(operation, FailureReport):
            failure = self._failed.stale(envelope.client, operation)
        elif isinstance(operation, FrontierVote):
            failure = self._frontiers.stale(envelope.client, operation)
        elif isinstance(operation, DiskReport):
            failure = self._keys.disks.stale(envelope.client, operation)
        else:
            return self._modes.stale(envelope, body)
        return None if failure is None else Refusal(RefusalReason.SEQUENCE_REUSED, failure)

    def take(
        self, envelope: Envelope, body: EnvelopeBody, record: EpochRecord, now_ms: int
    ) -> NetworkReported | FrontierVoted | LeaseVoted | FailureReported | DiskReported | Failure:
        """Execute an operation that passed `check`. Raises OverruledError."""
        operation = body.operations[0]
        if isinstance(operation, LeaseVote):
            return self._leases.vote(envelope.client, operation)
        if isinstance(operation, FailureReport):
            return self._failed.take(envelope.client, operation, record)
        if isinstance(operation, FrontierVote):
            return self._frontiers.vote(envelope.client, operation, record)
        if isinstance(operation, DiskReport):
            head = self._keys.keys.head
            return self._keys.disks.take(envelope.client, operation, record, now_ms, head)
        return self._modes.take(envelope, body, now_ms)
