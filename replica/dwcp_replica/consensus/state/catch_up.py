"""Whom this replica has asked for the entries that it lacks. transfer/catchup.py asks them."""

from __future__ import annotations


class CatchUp:
    """The open requests for final entries or a checkpoint.

    Invariants:

    - A member stays in `asked` until a valid answer has arrived from somebody. Otherwise a liar's
      quick, invalid answer would make this replica refuse the honest one.
    - `source` is the member that was asked last. The next turn goes to the one after it, so a liar
      that claims to be ahead cannot keep the turn.
    """

    def __init__(self, me: int) -> None:
        self.source = me
        self.since_ms: int | None = None
        """When the current round of requests began, or None."""
        self.asked: set[int] = set()
        """The members whose answers are accepted."""
        self.failed: set[int] = set()
        """The members that have not answered since a request to them timed out."""
        self.proposed = 0
        """The index of the last proposal that arrived. If the log is shorter, there is a gap."""
        self.checkpoint_request: tuple[int, int] | None = None
        """The member that was last asked for its checkpoint, and when."""

    def note_proposal(self, index: int) -> None:
        """Note that the leader's proposal has arrived, whether or not it fits the log."""
        self.proposed = index

    def ask_checkpoint(self, member: int, now_ms: int) -> None:
        """Give the turn to a member that is asked for its checkpoint."""
        self.checkpoint_request = member, now_ms
        self.ask(member)

    def begin_round(self, now_ms: int) -> None:
        """Begin a round of requests. If the last one is still open, its source has failed."""
        if self.since_ms is not None:
            self.failed.add(self.source)
        self.since_ms = now_ms

    def ask(self, member: int) -> None:
        """Give the turn to a member."""
        self.source = member
        self.asked.add(member)

    def expect(self, member: int) -> None:
        """Accept a checkpoint from a member that was asked for something else, out of turn."""
        self.asked.add(member)

    def note_answer(self, member: int) -> None:
        """Note that a member answers again, whether or not the answer is valid."""
        self.failed.discard(member)

    def end_round(self) -> None:
        """Stop the timer, so that the next request can leave at once."""
        self.since_ms = None

    def resume_round(self, since_ms: int | None) -> None:
        """Continue the round that began at `since_ms`, because its answer brought nothing new."""
        self.since_ms = since_ms

    def complete(self) -> None:
        """End the round with a valid answer. The answers of other members are no longer needed."""
        self.asked.clear()
        self.since_ms = None

    def forget_failures(self) -> None:
        """Give all members a new chance, because nothing is missing any more."""
        self.failed.clear()
