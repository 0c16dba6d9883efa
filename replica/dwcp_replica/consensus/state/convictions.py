"""The members that are proven to have lied. rules/evidence.py finds and checks the proofs."""

from __future__ import annotations

from collections.abc import Callable

from dwcp.wire.chain import EntryHeader
from dwcp_replica.consensus.effects import EvidenceFound


class Convictions:
    """Verified proofs by member, and signed headers that may become part of a proof.

    Invariants:

    - There is one proof for each member, so a liar cannot fill the disk with proofs of its own
      lies. A proof is never dropped while its member stays in the cluster.
    - The proofs in `convicted` are signed in this epoch. Those in `earlier` are only reported: they
      must not end this epoch, too.
    """

    def __init__(self) -> None:
        self.convicted: dict[int, EvidenceFound] = {}
        self.earlier: dict[int, EvidenceFound] = {}
        self.headers: dict[int, EntryHeader] = {}
        """Headers that came with a vote and are not in the log, by index."""

    def convict(self, proof: EvidenceFound) -> None:
        """Keep a verified proof."""
        self.convicted[proof.member] = proof

    def inherit(self, old: Convictions, renumber: Callable[[int], int | None]) -> None:
        """Take over the proofs of the epoch before. `renumber` gives None for a former member."""
        for proofs in (old.convicted, old.earlier):
            for member, proof in sorted(proofs.items()):
                number = renumber(member)
                if number is not None:
                    self.earlier[number] = EvidenceFound(number, proof.kind, proof.evidence)

    def note_header(self, header: EntryHeader) -> None:
        """Keep a verified header, to compare it with the proposal that may still come."""
        self.headers[header.index] = header

    def forget_headers(self, upto: int | None = None) -> None:
        """Drop the headers up to an index, or all of them."""
        for index in [i for i in self.headers if upto is None or i <= upto]:
            del self.headers[index]
