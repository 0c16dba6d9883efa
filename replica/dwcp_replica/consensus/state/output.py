"""Collects what the shell must do after the current step."""

from __future__ import annotations

from collections.abc import Iterable

from dwcp.wire.chain import Certificate
from dwcp_replica.consensus.effects import (
    EVERYONE,
    Event,
    MessageRefused,
    Outbound,
    ReadAnswer,
    Ready,
    Record,
)
from dwcp_runtime.wire.log import Entry
from dwcp_runtime.wire.peer import PeerMessage


class StepOutput:
    """The effects of the current step. It outlives epochs, because one step can end several.

    Invariants:

    - Effects of one kind keep the order in which they were added.
    - It is empty between two steps.

    The shell stores all records of a step before it sends the step's messages. A rule may
    therefore call `persist` and `send` in either order.
    """

    def __init__(self) -> None:
        self._me: int | None = None
        self.records: list[Record] = []
        self.messages: list[Outbound] = []
        self.entries: list[Entry] = []
        self._events: list[Event] = []
        self._reads: list[ReadAnswer] = []
        self._transfer: tuple[int, bytes] | None = None
        self._transferred = False
        self._progress = 0.0

    def enter_epoch(self, me: int) -> None:
        """Begin an epoch in which this replica has the number `me`."""
        self._me = me

    def persist(self, record: Record) -> None:
        """Store a record on disk before any message of this step or a later one is sent."""
        self.records.append(record)

    def send(self, to: int, message: PeerMessage, *, early: bool = False) -> None:
        """Send a message to one member. `Ready` explains `early`."""
        assert to != self._me, "a replica does not write to itself"
        self.messages.append(Outbound(to, message, early))

    def broadcast(self, message: PeerMessage) -> None:
        """Send a message to all other members."""
        self.messages.append(Outbound(EVERYONE, message))

    def execute(self, entries: Iterable[Entry]) -> None:
        """Pass final entries to the state machine, in order."""
        self.entries += entries

    def emit(self, event: Event) -> None:
        """Report an event."""
        self._events.append(event)

    def refuse(self, sender: int, message: object, reason: str) -> None:
        """Report that an invalid message was dropped. `reason` is a fixed word."""
        self._events.append(MessageRefused(sender, type(message).__name__, reason))

    def note_progress(self, part: float = 1.0) -> None:
        """Say that this part of the message was useful, even if nothing is stored or executed.

        Its sender is not charged for it, so a liar must be unable to repeat it at will.
        """
        self._progress += part

    def answer_read(self, token: bytes, index: int | None) -> None:
        """Allow a read once `index` is executed. With None, the read must go through the log."""
        self._reads.append(ReadAnswer(token, index))

    def begin_transfer(self, checkpoint: Certificate) -> None:
        """Ask the shell to stop executing, because the state at this checkpoint is fetched."""
        self._transfer = (checkpoint.header.index, checkpoint.state)

    def end_transfer(self) -> None:
        """Tell the shell that the fetched state is complete."""
        self._transferred = True

    def take(self) -> Ready:
        """Return and remove everything that was collected."""
        ready = Ready(
            self.records,
            self.messages,
            self.entries,
            self._transfer,
            self._transferred,
            self._events,
            self._reads,
            1.0 if self.records or self.entries else self._progress,
        )
        self._progress = 0.0
        self.records = []
        self.messages = []
        self.entries = []
        self._events = []
        self._reads = []
        self._transfer = None
        self._transferred = False
        return ready
