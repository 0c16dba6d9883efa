"""COMMITTED: a reply under Crash trust, with the certificate that proves it (epochs.md, Clients).

Under Crash trust a client needs only one reply, because the certificate shows that a majority holds
the entry. Any replica that has executed the entry can send this reply, not only the leader.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from dwcp.wire.chain import Certificate, Header, vote_signing_bytes
from dwcp.wire.envelope import Reply
from dwcp.wire.quorum import quorum
from dwcp.wire.records import EpochRecord
from dwcp.wire.signing import Count, Hash, Scope, Verifier

HEADERS_MAX = 2048
"""More than a checkpoint interval plus the window of entries above it."""


class Committed(Struct, frozen=True, array_like=True, tag="committed"):
    """A reply, and the proof that its entry is committed.

    `headers` link the reply's entry to the certificate's entry. Both are included. There are two
    exceptions:

    - The log was cut at a stable checkpoint: `headers` is empty and the checkpoint is the
      certificate.
    - The entry is older than the epoch in which the reply was signed: there is no certificate. The
      epoch's record, which the client has verified, is the proof.
    """

    reply: Reply
    headers: Annotated[tuple[Header, ...], Meta(max_length=HEADERS_MAX)]
    certificate: Certificate | None

    @property
    def request(self) -> Hash:
        """The digest of the request that this answers."""
        return self.reply.request

    @property
    def member(self) -> Count:
        """The number of the member that answers."""
        return self.reply.member

    @property
    def epoch(self) -> Count:
        """The epoch in which the member signed the reply."""
        return self.reply.epoch

    @property
    def view(self) -> Count:
        """The current term, as far as the member knows. This is only a hint."""
        return self.reply.view


def proves(record: EpochRecord, scope: Scope, verifier: Verifier, said: Committed) -> bool:
    """True if the reply's entry is certified in this epoch, or is older than the epoch."""
    certificate = said.certificate
    if certificate is None:
        return not said.headers and said.reply.index <= record.start_index
    return _leads_there(said, certificate) and _is_certified(record, scope, verifier, certificate)


def _leads_there(said: Committed, certificate: Certificate) -> bool:
    top = certificate.header
    if not said.headers:
        return certificate.kind == "checkpoint" and top.index >= said.reply.index
    if said.headers[0].index != said.reply.index:
        return False
    for below, above in zip(said.headers, said.headers[1:], strict=False):
        if (above.index, above.prev) != (below.index + 1, below.hash()):
            return False
    return said.headers[-1].hash() == top.hash()


def _is_certified(
    record: EpochRecord, scope: Scope, verifier: Verifier, certificate: Certificate
) -> bool:
    header = certificate.header
    voters = {vote.member: vote.sig for vote in certificate.votes}
    if header.epoch != record.epoch or len(voters) != len(certificate.votes):
        return False
    if any(member >= len(record.members) for member in voters):
        return False
    leader = record.primary(header.term)
    key = record.members[leader].identity
    if not verifier.verify(key, header.signing_bytes(scope), header.sig):
        return False
    message = vote_signing_bytes(scope, certificate.kind, header, certificate.state)
    signed = {
        member
        for member, sig in voters.items()
        if verifier.verify(record.members[member].identity, message, sig)
    }
    if certificate.kind == "prepare":
        signed.add(leader)  # the leader votes by signing the header
    return len(signed) >= quorum(len(record.members), record.trust)
