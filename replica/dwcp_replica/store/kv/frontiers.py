"""Votes about which document operations can be deleted, and the frontiers that a quorum agreed on.

Only members vote, each for any number of frontiers. The first with a quorum becomes the document's
next one. Each member's latest VOTES_MAX votes count. This limits the space that a lying member can
use, without affecting other members.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from dwcp.wire.codes import Code
from dwcp.wire.documents.frontiers import Frontier, FrontierResponse, FrontierVote, FrontierVoted
from dwcp.wire.operations import Failure
from dwcp.wire.quorum import quorum
from dwcp.wire.records import EpochRecord
from dwcp.wire.signing import digest
from dwcp_replica.store.layout import FRONTIER, VOTES, after, decoder, encode
from dwcp_replica.store.refusals import STALE_VOTE
from dwcp_replica.store.undo import UndoRecords

VOTES_MAX: Final = 64


class Agreed(Struct, frozen=True, array_like=True):
    """The frontier on which a quorum has agreed."""

    document: str
    frontier: Frontier


class Votes(Struct, frozen=True, array_like=True):
    """A member's votes, the newest last, and the stamp of its last vote."""

    stamp_ms: int
    votes: tuple[tuple[str, Frontier], ...]


_decode_agreed = decoder(Agreed)
_decode_votes = decoder(Votes)


class FrontierTable:
    """The votes of each member, and the agreed frontier of each document."""

    def __init__(self, records: UndoRecords) -> None:
        self._records = records

    def agreed(self, document: str) -> Frontier | None:
        """Return the agreed frontier of a document, or None."""
        data = self._records.get(_record_key(document))
        return None if data is None else _decode_agreed(data).frontier

    def all(self) -> list[tuple[str, Frontier]]:
        """Return all documents with an agreed frontier."""
        frontiers = (
            _decode_agreed(data) for _, data in self._records.scan(FRONTIER, after(FRONTIER))
        )
        return [(agreed.document, agreed.frontier) for agreed in frontiers]

    def get(self, document: str) -> FrontierResponse:
        """Return the agreed frontier as an answer to a client."""
        return FrontierResponse(self.agreed(document))

    def votes(self) -> dict[bytes, Votes]:
        """Return the votes of all members, by public key."""
        records = self._records.scan(VOTES, after(VOTES))
        return {key[len(VOTES) :]: _decode_votes(data) for key, data in records}

    def stale(self, member: bytes, vote: FrontierVote) -> Failure | None:
        """Check whether the member has sent a newer vote. Returns None if this vote may count."""
        data = self._records.get(VOTES + member)
        # A leader can order a vote again, and must not bring back one that was replaced.
        if data is None or vote.stamp_ms > _decode_votes(data).stamp_ms:
            return None
        return STALE_VOTE

    def vote(
        self, member: bytes, vote: FrontierVote, record: EpochRecord
    ) -> FrontierVoted | Failure:
        """Count a member's vote."""
        if (failure := self.stale(member, vote)) is not None:
            return failure
        # Votes are compared as they are, so each frontier must have only one form.
        if list(vote.frontier.heads) != sorted(set(vote.frontier.heads)):
            return Failure(
                Code.INVALID_ARGUMENT, "the heads of a frontier must be in ascending order"
            )
        self._forget_former_members(record)
        data = self._records.get(VOTES + member)
        before = () if data is None else _decode_votes(data).votes
        cast = vote.document, vote.frontier
        kept = [one for one in before if one != cast]
        # An image is made from the one before it, so only the next number can be agreed.
        last = self.agreed(vote.document)
        if vote.frontier.number == 1 + (0 if last is None else last.number):
            kept.append(cast)
        updated = Votes(vote.stamp_ms, tuple(kept[-VOTES_MAX:]))
        self._records.set(VOTES + member, encode(updated))
        equal = sum(cast in one.votes for one in self.votes().values())
        # Replicas accept an image by this digest alone, and delete operations for it. So honest
        # members must be among the voters (documents.md, Deleting old edits).
        if equal >= quorum(len(record.members), record.trust):
            self._agree(vote.document, vote.frontier)
            self._forget_votes(vote.document)
        return FrontierVoted()

    def restart(self, frontiers: Mapping[str, Frontier]) -> None:
        """Replace all frontiers and votes, in a state that is restored from a backup."""
        for kind in (FRONTIER, VOTES):
            for key in list(self._records.keys(kind, after(kind))):
                self._records.remove(key)
        for document, frontier in frontiers.items():
            self._agree(document, frontier)

    def _agree(self, document: str, frontier: Frontier) -> None:
        self._records.set(_record_key(document), encode(Agreed(document, frontier)))

    def _forget_votes(self, document: str) -> None:
        for member, one in self.votes().items():
            others = tuple(vote for vote in one.votes if vote[0] != document)
            self._records.set(VOTES + member, encode(Votes(one.stamp_ms, others)))

    def _forget_former_members(self, record: EpochRecord) -> None:
        """Delete the votes of replicas that are no longer members."""
        members = {member.identity for member in record.members}
        for key in self.votes().keys() - members:
            self._records.remove(VOTES + key)


def _record_key(document: str) -> bytes:
    return FRONTIER + digest("document-name", document.encode())
