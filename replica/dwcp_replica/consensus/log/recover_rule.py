"""Computes the start of a new view or epoch from a quorum of statements (epochs.md, Recover).

The order of the rules matters: first the last term, then the certificate of that term, then the
length. In the model, every other order lost committed or final entries.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.consensus.log.chain import LogBranch, Point


@dataclass(frozen=True, slots=True)
class Statement:
    """The log and the highest prepared certificate that a member states in a SEAL or a VIEW-CHANGE.

    `certified` is the chain up to the entry of the prepared certificate. `checkpoint` is the
    member's stable checkpoint, or None at the start of the epoch.
    """

    log: LogBranch
    certified: LogBranch | None
    checkpoint: Point | None


class UnsafeStartError(Exception):
    """The statements contradict a stable checkpoint, so more than f members have lied."""


def recover(statements: Sequence[Statement]) -> LogBranch:
    """The chain from which the next view or epoch must start.

    Raises UnsafeStartError if it does not include the highest stable checkpoint.
    """
    assert statements, "recover needs statements"
    chains = [s.log for s in statements]
    certified = [s.certified for s in statements if s.certified is not None]
    # A stable checkpoint counts as a prepared certificate of its entry. Members delete the
    # certificates that it covers, so it may be the only proof left (epochs.md, Checkpoints).
    certified += [LogBranch(s.checkpoint, (), ()) for s in statements if s.checkpoint is not None]
    # A member's log may have been replaced by a view that then failed. The chain of its certificate
    # is still a candidate.
    chains += certified
    # First the term. Each term was elected to start from a log with all entries that were final
    # before it, so the newest term has them. A longer log of an older term may be that of a leader
    # which went on alone (as in Ongaro 2014, §3.6.1). Nor may an older certificate win: the newest
    # term may have committed other entries, whose certificate none of these members has seen.
    top_term = max(chain.tip.term for chain in chains)
    candidates = [chain for chain in chains if chain.tip.term == top_term]
    # Then the certificate. A lying leader can sign several chains in its term, but only one gets
    # certificates. If an entry of this term is final, a quorum has its certificate, and one honest
    # member of that quorum is among these statements (Castro and Liskov 1999, §4.5.1).
    of_term = [chain for chain in certified if chain.tip.term == top_term]
    if of_term:
        bound = max(of_term, key=_length).tip
        if any(not chain.contains(bound) for chain in candidates):
            sometimes("a certificate decided between chains of the same term")
        candidates = [chain for chain in candidates if chain.contains(bound)]
    # Then the length. Entries after the certificate stay, because a quorum may have acknowledged
    # them without any of these members seeing the certificate.
    best = max(candidates, key=_length)
    # A quorum has executed the entries up to a stable checkpoint, and that cannot be undone. With
    # at most f liars, the rules above always keep them.
    for statement in statements:
        if statement.checkpoint is not None and not best.contains(statement.checkpoint):
            raise UnsafeStartError(
                f"the start does not extend checkpoint {statement.checkpoint.index}"
            )
    return best


def _length(chain: LogBranch) -> tuple[int, bytes]:
    # The hash breaks ties, so that all members choose the same chain.
    return (chain.tip.index, chain.tip.hash)
