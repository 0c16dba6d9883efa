"""How far the state machine has executed, and whether it has a usable state."""

from __future__ import annotations

from dwcp.wire.chain import Certificate
from dwcp_replica.consensus.state.transfer import StateTransfer
from dwcp_replica.consensus.state_tree import StateTree


class Execution:
    """The engine's knowledge of the state machine, which runs in the shell.

    Invariants:

    - Each final entry is passed on once, in order: `emitted` only grows, and `applied` follows it.
      Only a restart or a completed transfer sets them to another index.
    - Nothing is passed on without `has_state`. The entries would run on the wrong state.
    """

    def __init__(self, start_index: int, tree: StateTree | None) -> None:
        self.tree = tree
        """The replicated state. Without it, the engine neither sends nor fetches a state."""
        self.emitted = start_index
        """Entries up to here were passed to the shell."""
        self.applied = start_index
        """Entries up to here were executed."""
        self.saved = start_index
        """A restart would continue from the state at this index."""
        self.has_garbage = False
        """True if the state machine needs more entries to complete a compaction."""
        self.stateless = False
        """True if the state is lost, or the log does not continue from it."""
        self.transfer: StateTransfer | None = None

    @property
    def has_state(self) -> bool:
        """True if entries can be executed, and repeated requests can be recognized."""
        return self.transfer is None and not self.stateless

    @property
    def shows_state(self) -> bool:
        """True if the engine can send and fetch the state."""
        return self.tree is not None

    @property
    def state(self) -> StateTree:
        """The replicated state. Only available if `shows_state`."""
        assert self.tree is not None, "this engine was given no state"
        return self.tree

    # --- entries ---------------------------------------------------------------------------------

    def mark_emitted(self, index: int) -> None:
        """Note that the entries up to `index` were passed to the shell."""
        assert self.has_state, "nothing is executed without the state"
        self.emitted = max(self.emitted, index)

    def mark_applied(self, index: int) -> None:
        """Note that the entries up to `index` were executed."""
        assert index > self.applied, f"applied went back: {self.applied} -> {index}"
        self.applied = index

    def mark_saved(self, index: int) -> None:
        """Note that the state at `index` is on disk."""
        self.saved = max(self.saved, index)

    def note_garbage(self, *, is_left: bool) -> None:
        """Note whether a compaction is still incomplete."""
        self.has_garbage = is_left

    def resume_at(self, index: int) -> None:
        """Continue from a saved state, after a restart or a transfer."""
        self.applied = self.emitted = self.saved = index

    # --- losing and fetching the state -----------------------------------------------------------

    def lose_state(self) -> None:
        """Note that there is no state from which the log continues."""
        self.stateless = True

    def begin_transfer(self, checkpoint: Certificate) -> None:
        """Fetch the state at a checkpoint.

        Members that lied in a running transfer stay excluded.
        """
        liars = () if self.transfer is None else self.transfer.liars
        self.transfer = StateTransfer(checkpoint, liars)

    def regain_state(self) -> None:
        """Note that the state is usable again. This ends a transfer."""
        self.transfer = None
        self.stateless = False

    def inherit(self, old: Execution) -> None:
        """Continue from the epoch before: a missing state is still missing."""
        self.transfer = old.transfer
        self.stateless = old.stateless
