"""A replica that lost the end of its log stays mute until a safe epoch (epochs.md, Damaged tail).

The lost records may have contained a vote, so the replica counts as one of the f faulty members and
signs nothing. It asks the other members how far epochs have come. E is the highest epoch that the
answers of a quorum prove, by a record or by a prepared certificate of the slot. The replica signs
again in an epoch above E, and asks for such an epoch itself: a switch to the same protocol and
members, called a refresh.

It is not enough to wait for the next checkpoint, or for the next epoch that the replica knows of.
Both can lose final entries.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.epochs import slot
from dwcp_runtime.wire.epochs import EpochBound


@dataclass(slots=True)
class MuteState:
    """Why this replica is mute, and what it has learned about E.

    `reason` is None if it isn't mute. `for_good` means that its log cannot be written any more.
    """

    reason: str | None
    for_good: bool
    nonce: bytes = b""
    bound: int | None = None
    answers: dict[bytes, int] = field(default_factory=dict)

    @property
    def asks(self) -> bool:
        """True if the replica still has to find out E."""
        return self.reason is not None and not self.for_good and self.bound is None

    @property
    def wants_refresh(self) -> bool:
        """True if the replica knows E and needs a newer epoch."""
        return self.reason is not None and self.bound is not None

    def set_nonce(self, nonce: bytes) -> None:
        """Count only answers with this nonce. A replayed older one could show too low a bound."""
        self.nonce = nonce

    def answered(self, core: Core, sender: int, message: EpochBound) -> None:
        """Count a member's answer, as far as it is proven. Answers of a quorum determine E.

        The records in the answer have already been processed. Claims beyond them prove nothing.
        """
        # Each member counts once, by its key, and only with an answer to this start's question.
        key = core.membership.key(sender)
        if not self.asks or message.nonce != self.nonce or key is None:
            return
        # Only proven epochs count. If a claim were enough, one liar could name a huge epoch and
        # keep this replica mute forever.
        proven = core.record.epoch
        if message.epoch > proven:
            # There are more records than fit into one answer. The replica will ask for the rest.
            return
        prepared = message.prepared
        # A prepared value may have been decided without the sender knowing. This replica may then
        # have entered the next epoch, and voted there, before it lost its log.
        if (
            message.epoch == proven
            and prepared is not None
            and slot.is_valid_certificate(core.membership, prepared)
        ):
            proven += 1
        self.answers[key] = proven
        members = {member.identity for member in core.record.members}
        counted = [epoch for identity, epoch in self.answers.items() if identity in members]
        # Each epoch that this replica may have entered was decided by a quorum that had prepared
        # its record. A quorum of answers includes an honest member of that quorum, so the highest
        # answer is high enough (epochs.md, Damaged tail).
        if len(counted) >= core.q:
            self.bound = max(counted)

    def may_sign_in(self, epoch: int) -> bool:
        """True if the replica can sign in this epoch, because it is above E."""
        # In E itself, the replica may have cast a vote that it has forgotten. A second one would
        # make it a liar in effect, and with f real liars a final entry could be lost.
        return self.bound is not None and epoch > self.bound

    def end(self) -> None:
        """Let the replica sign again."""
        self.reason = None
        self.bound = None
        self.answers.clear()
