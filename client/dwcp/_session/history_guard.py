"""Notices that the cluster's history went back, as it does if volumes are restored from snapshots.

Restored members agree with each other, and their signatures are valid. Only a client that has seen
the lost history can tell. So a client keeps the highest *position* that it has verified: the epoch
(the version of the membership), the log index and the store's revision. It notes that position when
it signs a request. All entries up to there were final before the request existed. Therefore:

- A write is executed after that index and that revision. The epoch of its replies proves
  nothing: a member that is catching up may still sign under an old record.
- A linearizable read shows that revision or a later one (reads.py). Its index proves nothing: the
  members need not agree on it, so a liar can lower it.
- No quorum answers a linearizable read in an earlier epoch. A quorum has sealed that epoch, and
  honest members answer no such read after their seal.

Answers that are late, repeated or out of order meet these rules, because each is compared with the
position of its own request. Serializable reads and watches may lag, so they only raise the
position. Every verified answer has an honest signer, so f liars can neither raise the position too
far nor break a rule.

Once an answer has broken a rule, the guard never forgets it. The new history will eventually pass
the client's position, but with different writes. If that happens within the same epoch before the
client's next request, the client cannot notice the loss.

Sans-IO. Several sessions may share a guard, also across threads: a race can only lose an update,
which leaves a position that is lower, and still true.
"""

from __future__ import annotations

from msgspec import Struct

from dwcp.wire.records import EpochRecord


class Position(Struct, frozen=True, gc=False):
    """A point that the cluster's history is known to have reached."""

    epoch: int
    index: int
    revision: int


class HistoryGuard:
    """The highest verified position, and the first answer that contradicted it."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget everything. The test fixture takes its cluster back on purpose."""
        self._index = 0
        self._revision = 0
        self.proof = ""
        """A description of the answer that broke a rule, or "" if there was none."""

    def position(self, record: EpochRecord) -> Position:
        """The position for a request that is signed now, under this verified record."""
        return Position(record.epoch, max(self._index, record.start_index), self._revision)

    def advance(self, revision: int, index: int = 0) -> None:
        """Note a revision and an index that an honest member has reached."""
        self._revision = max(self._revision, revision)
        self._index = max(self._index, index)

    def check_read(self, seen: Position, revision: int) -> None:
        """Compare the revision of a linearizable read with the position of its request."""
        self._compare("revision", seen.revision, revision)

    def check_epoch(self, seen: Position, epoch: int) -> None:
        """Compare the epoch in which a quorum has answered a linearizable read."""
        self._compare("epoch", seen.epoch, epoch)

    def check_envelope(self, seen: Position, index: int, revision_before: int) -> None:
        """Compare the index of an envelope's entry, and the revision before its first write."""
        self._compare("revision", seen.revision, revision_before)
        self._compare("log index", seen.index, index - 1)

    def _compare(self, name: str, seen: int, answered: int) -> None:
        if answered < seen and not self.proof:
            self.proof = (
                f"the cluster's history went back: this client had verified {name} {seen}, and "
                f"the members then answered from {name} {answered}"
            )
