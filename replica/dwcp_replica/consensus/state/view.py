"""The current view and its leader. Raft's terms are views here."""

from __future__ import annotations

from dwcp.wire.records import EpochRecord
from dwcp_runtime.wire.log import Entry
from dwcp_runtime.wire.peer import AnyElection


class CurrentView:
    """The view that this replica is in or asks for, and the view that it entered last.

    Invariants:

    - `number` never goes down while the replica takes part in the epoch. Its VIEW-CHANGE or its
      Raft vote promises that it signs nothing in a lower view (epochs.md, Voting rules).
    - `primary` is the member to which the epoch's record gives view `number`.
    - `election`, `start` and `first` describe the view that was entered last. That is view
      `number` if the phase is active.
    """

    def __init__(self, record: EpochRecord) -> None:
        self._record = record
        self.election: AnyElection | None = None
        """The election certificate.

        The first view has none, because the record names its leader.
        """
        self.start = record.start_index + 1
        """The index of the view's first entry."""
        self.first: Entry | None = None
        """PBFT: the view's first entry. It is repeated for members that missed the NEW-VIEW."""
        self.is_contradicted = False
        """True if final entries contradict this replica's votes, until it has left the view."""
        self.restore(1)

    def move_to(self, number: int) -> None:
        """Move to a later view, without entering it."""
        assert number > self.number, f"views only go up: {self.number} -> {number}"
        self.restore(number)

    def enter(self, election: AnyElection, start: int, first: Entry | None) -> None:
        """Enter the view of a verified election certificate."""
        assert election.view >= self.number, f"views only go up: {self.number} -> {election.view}"
        self.restore(election.view)
        self.restore_start(election, start, first)

    def note_contradiction(self) -> None:
        """Note that this replica must leave the view before it may accept the final entries."""
        self.is_contradicted = True

    def resolve_contradiction(self) -> None:
        """Note that the driver leaves the contradicted view in this step."""
        self.is_contradicted = False

    def restore(self, number: int) -> None:
        """Continue in the view that the records on disk show."""
        self.number = number
        self.primary = self._record.primary(number)

    def restore_start(self, election: AnyElection, start: int, first: Entry | None) -> None:
        """Restore how the view that was entered last began."""
        self.election = election
        self.start = start
        self.first = first
