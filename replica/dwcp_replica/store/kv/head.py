"""The key-value store's counters and alarms, such as its revision and its size.

They are replicated, and stored together in one record (layout.KEY_HEAD). As in etcd, the alarm
NOSPACE makes the store refuse new data, and a *compaction* discards the history before a revision.
"""

from __future__ import annotations

from hashlib import sha256

from msgspec import Struct


class KeyHead(Struct, array_like=True, gc=False):
    """The counters and alarms of the key space. Only its own methods change them.

    `revision`, `compacted`, `leases_granted` and `renewals` only increase. To undo changes, the
    store goes back to a copy.

    - `compacted` is the last compacted revision, or -1. Events below `collected` have been deleted.
    - `marks` are pairs of an agreed time and the revision at that time, see compaction.py.
    - `size_bytes` and `history_bytes` are the size of the records when the head was last saved.
    - `machine_bytes` is the size of the data of a user's own state machine.
    - `history` is the hash of all changes so far.
    - `full` means that the store raised NOSPACE itself. `raised` lists alarms that an administrator
      raised.
    - `leases_granted` counts the ids that the store has chosen for leases.
    - `disks_low` raises NOSPACE too (disks.py). `defragments` counts the DefragmentRequests.
    - `renewals` counts the grants and renewals of leases.
    - `longest_key_bytes` is the length of the longest key that was ever written.
    """

    revision: int = 1
    compacted: int = -1
    collected: tuple[int, int] = (0, 0)
    marks: tuple[tuple[int, int], ...] = ()
    size_bytes: int = 0
    history_bytes: int = 0
    machine_bytes: int = 0
    history: bytes = bytes(32)
    full: bool = False
    raised: tuple[str, ...] = ()
    leases: int = 0
    leases_granted: int = 0
    renewals: int = 0
    disks_low: bool = False
    defragments: int = 0
    longest_key_bytes: int = 0

    # --- keys --------------------------------------------------------------------------------

    def add_change(self, change: bytes) -> None:
        """Add an encoded change of one key to `history`."""
        self.history = sha256(self.history + change).digest()

    def note_key(self, size_bytes: int) -> None:
        """Note the length of a written key."""
        self.longest_key_bytes = max(self.longest_key_bytes, size_bytes)

    def end_revision(self) -> None:
        """Complete a revision that has changes."""
        self.revision += 1

    def set_sizes(self, size_bytes: int, history_bytes: int) -> None:
        """Note the size of the records, and its part that is history."""
        self.size_bytes = size_bytes
        self.history_bytes = history_bytes

    def set_machine_size(self, machine_bytes: int) -> None:
        """Note the size of a user's machine."""
        self.machine_bytes = machine_bytes

    def add_mark(self, stamp_ms: int) -> None:
        """Note that the current revision existed at this agreed time."""
        self.marks += ((stamp_ms, self.revision),)

    def compact(self, revision: int) -> None:
        """Forbid reads below a revision."""
        # The events of the last compacted revision were kept for watches. Move `collected` back, so
        # that they are deleted now.
        collected_revision, _ = self.collected
        self.collected = (min(collected_revision, max(0, self.compacted)), 0)
        self.compacted = revision
        self.marks = tuple((at_ms, marked) for at_ms, marked in self.marks if marked > revision)

    def jump(self, revision: int) -> None:
        """Continue at a later revision after a restore, as if all history was compacted."""
        self.revision = revision
        self.compact(revision)
        # Avoid the ids of leases that the old cluster granted after the backup. Clients may still
        # use them.
        self.leases_granted = max(self.leases_granted, revision)

    def collect_to(self, position: tuple[int, int]) -> None:
        """Record that the compacted events below a position have been deleted."""
        self.collected = position

    # --- alarms ------------------------------------------------------------------------------

    @property
    def alarms(self) -> tuple[str, ...]:
        """All active alarms, sorted."""
        active = set(self.raised)
        if self.full or self.disks_low:
            active.add("NOSPACE")
        return tuple(sorted(active))

    def refuses_writes(self) -> bool:
        """True if NOSPACE is raised, no matter by whom."""
        return self.full or self.disks_low or "NOSPACE" in self.raised

    def set_full(self, *, full: bool) -> None:
        """Raise or clear the store's own NOSPACE alarm."""
        self.full = full

    def set_disks_low(self, *, is_low: bool) -> None:
        """Raise or clear NOSPACE because of the members' disks."""
        self.disks_low = is_low

    def ask_to_defragment(self) -> None:
        """Count a DefragmentRequest."""
        self.defragments += 1

    def raise_alarm(self, alarm: str) -> None:
        """Raise an alarm for an administrator. Only `clear_alarm` ends it."""
        self.raised = tuple(sorted({*self.raised, alarm}))

    def clear_alarm(self, alarm: str) -> None:
        """Clear an alarm, no matter who raised it."""
        self.raised = tuple(other for other in self.raised if other != alarm)
        self.full = self.full and alarm != "NOSPACE"

    # --- leases ------------------------------------------------------------------------------

    def add_leases(self, count: int) -> None:
        """Count new leases. A negative number counts leases that ended."""
        self.leases += count

    def next_grant(self) -> int:
        """Return a new number from which to derive a lease id."""
        self.leases_granted += 1
        return self.leases_granted

    def next_renewal(self) -> int:
        """Return the number of a new grant or renewal."""
        self.renewals += 1
        return self.renewals
