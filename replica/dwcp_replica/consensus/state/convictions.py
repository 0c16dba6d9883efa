"""Remembers which members are proven to have lied.

A proof consists of two contradicting messages that one member has signed. rules/evidence.py finds
and checks the proofs. They are kept here so that they can be reported and passed on to other
members.

An *epoch* is a period with fixed members and one protocol. A proof against a leader ends the epoch.
"""

from __future__ import annotations

from collections.abc import Callable

from dwcp.wire.chain import EntryHeader
from dwcp_replica.consensus.effects import EvidenceFound


class Convictions:
    """The verified proof against each liar, and signed headers that may become part of a proof.

    Invariants:

    - At most one proof is stored for each member, so a liar cannot fill the disk by lying often. A
      proof is never dropped while the liar stays in the cluster.
    - `convicted` holds the proofs from this epoch, and `earlier` holds those from earlier epochs.
      The proofs in `earlier` are kept only for reporting. They never end the current epoch.
    """

    def __init__(self) -> None:
        self.convicted: dict[int, EvidenceFound] = {}
        self.earlier: dict[int, EvidenceFound] = {}
        self.headers: dict[int, EntryHeader] = {}
        """Maps a log index to an entry header that we saw in a vote, but don't have in our log."""

    def convict(self, proof: EvidenceFound) -> None:
        """Keep a verified proof."""
        self.convicted[proof.member] = proof

    def inherit(self, old: Convictions, renumber: Callable[[int], int | None]) -> None:
        """Take over the proofs of the previous epoch.

        `renumber` converts a member's old number into its new number. It returns None if the member
        has been removed.
        """
        for proofs in (old.convicted, old.earlier):
            for member, proof in sorted(proofs.items()):
                number = renumber(member)
                if number is not None:
                    self.earlier[number] = EvidenceFound(number, proof.kind, proof.evidence)

    def note_header(self, header: EntryHeader) -> None:
        """Keep a verified header, to compare it later with the leader's proposal for that index."""
        self.headers[header.index] = header

    def forget_headers(self, upto: int | None = None) -> None:
        """Drop the headers up to an index, or all of them."""
        for index in [i for i in self.headers if upto is None or i <= upto]:
            del self.headers[index]
