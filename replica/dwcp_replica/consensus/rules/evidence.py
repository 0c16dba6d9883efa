"""Proofs that a member lied: two of its signatures that no honest member makes.

An honest leader signs only one entry for each epoch, term and index, and each of its entries
follows the one before (epochs.md, Equivocation proof).
"""

from __future__ import annotations

from itertools import pairwise
from typing import Final

from dwcp.wire.chain import EntryHeader, vote_signing_bytes
from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.effects import EvidenceFound, EvidenceRecord
from dwcp_replica.consensus.log.certificates import Membership
from dwcp_runtime.wire.log import DoubleVote, Equivocation, Evidence, Fork

PROOF_BYTES: Final = 4096
"""The approximate size of a proof in a message."""


def contradicts(first: EntryHeader, second: EntryHeader) -> bool:
    """True if no honest leader signs both headers."""
    # An honest member that leads again in a later term may well sign another entry at the same
    # index. Only two entries of one term prove a lie.
    if (first.epoch, first.term) != (second.epoch, second.term):
        return False
    if first.index == second.index:
        return first.hash() != second.hash()
    # In its term an honest leader only extends its log, so each entry names the one before.
    low, high = sorted((first, second), key=lambda header: header.index)
    return high.index == low.index + 1 and high.prev != low.hash()


def proven_liar(membership: Membership, proof: Evidence) -> int | None:
    """The member that the proof convicts, or None if the proof is not valid."""
    if isinstance(proof, DoubleVote):
        return _double_voter(membership, proof)
    if isinstance(proof, Fork):
        return _forked(membership, proof)
    if not contradicts(proof.first, proof.second):
        return None
    # Otherwise a liar could invent two headers, and get any honest leader barred.
    if not (membership.is_valid_header(proof.first) and membership.is_valid_header(proof.second)):
        return None
    return membership.record.primary(proof.first.term)


def _forked(membership: Membership, proof: Fork) -> int | None:
    """The leader that signed entries of one term on two different chains, or None."""
    # A lying primary can start its view twice, at different indexes, so that no two of its entries
    # are at the same index or next to each other. The links show that its entry `last` follows
    # another entry than `first` at that index. They need no signatures, because the hash in `last`
    # covers them (epochs.md, Equivocation proof).
    first = proof.first
    other = proof.other
    last = other[-1]
    linked = all(
        above.index == below.index + 1 and above.prev == below.hash()
        for below, above in pairwise(other)
    )
    same_term = (first.epoch, first.term) == (last.epoch, last.term)
    parted = other[0].index == first.index and other[0].hash() != first.hash()
    if not (linked and same_term and parted):
        return None
    if not (membership.is_valid_header(first) and membership.is_valid_header(last)):
        return None
    return membership.record.primary(first.term)


def _double_voter(membership: Membership, proof: DoubleVote) -> int | None:
    """The member that cast two different votes for the same index, or None."""
    first = proof.first
    second = proof.second
    same_place = (first.epoch, first.index) == (second.epoch, second.index)
    # An honest member may vote for another entry at the same index in a later term. A checkpoint is
    # of a final entry, though, so it is the same in all terms.
    if proof.kind != "checkpoint":
        same_place = same_place and first.term == second.term
    contents = (first.hash(), proof.first_state), (second.hash(), proof.second_state)
    if not same_place or contents[0] == contents[1] or first.epoch != membership.record.epoch:
        return None
    for header, state, sig in (
        (first, proof.first_state, proof.first_sig),
        (second, proof.second_state, proof.second_sig),
    ):
        message = vote_signing_bytes(membership.scope, proof.kind, header, state)
        if not membership.signed(proof.member, message, sig):
            return None
    return proof.member


def kind_of(proof: Evidence) -> str:
    """The kind of a proof, as a word for logs and metrics."""
    if isinstance(proof, DoubleVote):
        return f"double-{proof.kind}"
    return "fork" if isinstance(proof, Fork) else "equivocation"


def check_header(core: Core, header: EntryHeader) -> bool:
    """Compare a verified header with the log. Returns True if it proves that a leader lied."""
    for index in (header.index, header.index - 1, header.index + 1):
        logged = core.log.at(index)
        if logged is not None and contradicts(logged.header, header):
            convict(core, Equivocation(logged.header, header))
            return True
    seen = core.evidence.headers.get(header.index)  # from a vote that arrived before the proposal
    if seen is not None and contradicts(seen, header):
        convict(core, Equivocation(seen, header))
        return True
    return False


def on_evidence(core: Core, sender: int, proof: Evidence) -> None:
    """Check a proof that another replica sent, and store it."""
    # A conviction ends a leader's epoch and bars it from leading. It must never rest on the word of
    # the sender (engine.md, Proofs that a member lied).
    if proven_liar(core.membership, proof) is None:
        return core.out.refuse(sender, proof, "proves-nothing")
    return convict(core, proof)


def share(core: Core, sender: int, proven: int) -> None:
    """Send all proofs to a member that reports fewer, because it was down when they were sent.

    A member that always reports too few only uses up its own allowance.
    """
    convicted = core.evidence.convicted
    if proven < len(convicted) and core.afford(sender, PROOF_BYTES * len(convicted)):
        for _, conviction in sorted(convicted.items()):
            core.out.send(sender, conviction.evidence)


def convict(core: Core, proof: Evidence) -> None:
    """Store a proof on disk and send it to the others, once.

    The driver then replaces the primary.
    """
    liar = proven_liar(core.membership, proof)
    assert liar is not None, "what I convict on must hold"
    # One proof for each member is enough. A liar can produce any number, and each would be written
    # to disk and sent on by everybody.
    if liar not in core.evidence.convicted:
        conviction = EvidenceFound(liar, kind_of(proof), proof)
        core.evidence.convict(conviction)
        # The liar may have shown its two signatures to this replica alone. The proof must survive a
        # crash, and reach the others so that all give up the same leader (epochs.md, On disk
        # first).
        core.out.persist(EvidenceRecord(proof))
        core.out.broadcast(proof)
        core.out.emit(conviction)
