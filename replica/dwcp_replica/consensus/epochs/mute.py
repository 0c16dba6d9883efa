"""Decides when a replica may vote again after it has lost the end of its log.

The lost data may have included a vote, and the replica must not contradict that vote. It therefore
becomes *mute*: it casts no votes, and counts as one of the f faulty members (epochs.md, Damaged
tail).

An *epoch* is a period with fixed members and one protocol. The members agree on each epoch by
running PBFT on its description, the epoch's *record*. A mute replica may vote again in an epoch
that began after the loss. It gets there in three steps:

- It asks the other members for the highest epoch that may have begun. They prove their answers with
  a decided record, or with a prepared certificate for the next record.
- It waits for a quorum of answers. The highest epoch among them is the *bound*, called E in
  epochs.md.
- It requests a *refresh*: a new epoch with the same members and protocol. It votes again as soon as
  it enters an epoch above the bound.

Simply waiting for the next checkpoint or the next epoch would be unsafe. The replica may already
have voted beyond that point, and forgotten it.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.epochs import slot
from dwcp_runtime.wire.epochs import EpochBound


@dataclass(slots=True)
class MuteState:
    """Tracks whether this replica is mute, and what it has learned about the bound.

    `reason` is None if the replica is not mute. `for_good` is True if the replica must stay mute
    because it can no longer write its log.
    """

    reason: str | None
    for_good: bool
    nonce: bytes = b""
    bound: int | None = None
    answers: dict[bytes, int] = field(default_factory=dict)

    @property
    def asks(self) -> bool:
        """True if the replica still has to find out the bound."""
        return self.reason is not None and not self.for_good and self.bound is None

    @property
    def wants_refresh(self) -> bool:
        """True if the replica knows the bound and needs a newer epoch."""
        return self.reason is not None and self.bound is not None

    def set_nonce(self, nonce: bytes) -> None:
        """Accept only answers with this nonce. A replayed answer could make the bound too low."""
        self.nonce = nonce

    def answered(self, core: Core, sender: int, message: EpochBound) -> None:
        """Count a member's answer, and set the bound when a quorum has answered.

        The caller has already processed the records in the answer. `core.record` is therefore the
        newest proven record.
        """
        # Answers are stored by public key, so each member is counted once. The nonce excludes
        # answers from before this process started.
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
        # If the next record is prepared, it may have been decided without the sender knowing. This
        # replica may then have voted in the next epoch before it lost its log.
        if (
            message.epoch == proven
            and prepared is not None
            and slot.is_valid_certificate(core.membership, prepared)
        ):
            proven += 1
        self.answers[key] = proven
        members = {member.identity for member in core.record.members}
        counted = [epoch for identity, epoch in self.answers.items() if identity in members]
        # An epoch can begin only after a quorum has prepared its record. Any two quorums share an
        # honest member, so at least one answer comes from an honest member that knows of the epoch.
        # The highest answer is therefore a safe bound (epochs.md, Damaged tail).
        if len(counted) >= core.q:
            self.bound = max(counted)

    def may_sign_in(self, epoch: int) -> bool:
        """True if `epoch` is above the bound, so that the replica may vote in it."""
        # The replica may have cast a forgotten vote in the epoch `bound` itself. With a conflicting
        # vote, it would act like a liar. Together with f real liars, that could undo an executed
        # entry.
        return self.bound is not None and epoch > self.bound

    def end(self) -> None:
        """Let the replica sign again."""
        self.reason = None
        self.bound = None
        self.answers.clear()
