"""The election certificates that this replica has verified, and those that it is fetching."""

from __future__ import annotations

from typing import Final

from dwcp_replica.consensus.log.chain import Point
from dwcp_replica.consensus.log.elections import size_bytes
from dwcp_runtime.wire.peer import AnyElection, FetchElections

UNSAVED_BYTES_MAX: Final = 16 * 1024 * 1024
"""The limit for certificates that this replica's own log doesn't need.

The oldest are dropped, and fetched again if needed.
"""


class KnownElections:
    """Verified election certificates by digest (epochs.md, EC).

    Invariants:

    - Every digest in `saved` is in `verified`, and its certificate is on disk.
    - A saved certificate stays until the log no longer contains its term. Without it, no other
      member could verify this replica's VIEW-CHANGE, SEAL or request for votes.
    - The other certificates are limited in number and size.
    """

    def __init__(self) -> None:
        self.verified: dict[bytes, tuple[AnyElection, Point]] = {}
        """Each certificate with the entry after which its term starts, oldest first."""
        self.saved: set[bytes] = set()
        self.wanted: dict[int, frozenset[bytes]] = {}
        """The digests and start hashes for which each member was asked."""
        self.needed: dict[int, FetchElections] = {}
        """What the lowest certificate in each member's last answer still needs."""

    def add(self, election: AnyElection, start: Point, unsaved_max: int) -> None:
        """Keep a verified certificate in memory, and drop the oldest that exceed the limits."""
        self.verified.setdefault(election.digest(), (election, start))
        # A liar can create any number of valid certificates by varying its own statement.
        unsaved = [digest for digest in self.verified if digest not in self.saved]
        room = UNSAVED_BYTES_MAX
        for number, digest in enumerate(reversed(unsaved)):
            room -= size_bytes(self.verified[digest][0])
            if number and (room < 0 or number >= unsaved_max):
                del self.verified[digest]

    def mark_saved(self, digest: bytes) -> None:
        """Note that the caller writes this certificate to disk."""
        assert digest in self.verified, "only verified certificates are saved"
        self.saved.add(digest)

    def restore(self, election: AnyElection, start: Point) -> None:
        """Restore a certificate from disk."""
        self.verified[election.digest()] = (election, start)
        self.saved.add(election.digest())

    def forget_before(self, base: Point, entered: AnyElection | None) -> None:
        """Drop the certificates of terms that ended before the log's base, except `entered`."""
        entered_digest = None if entered is None else entered.digest()
        for digest, (election, start) in list(self.verified.items()):
            if election.view < base.term and start.index < base.index and digest != entered_digest:
                del self.verified[digest]
                self.saved.discard(digest)

    # --- fetching --------------------------------------------------------------------------------

    def ask(self, member: int, question: FetchElections) -> None:
        """Note a question to a member. It replaces the one before."""
        hashes = (start.hash for start in question.starts)
        self.wanted[member] = frozenset((*question.digests, *hashes))

    def begin_answer(self, member: int) -> None:
        """Forget what a member's last answer needed, because a new answer is being checked."""
        self.needed.pop(member, None)

    def need(self, member: int, missing: FetchElections) -> None:
        """Note what a certificate of this member refers to. The first of an answer counts."""
        self.needed.setdefault(member, missing)

    def stop_fetching(self) -> None:
        """Forget all questions, because the view that needed the answers has begun."""
        self.wanted.clear()
        self.needed.clear()
