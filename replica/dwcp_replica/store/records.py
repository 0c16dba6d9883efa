"""The interfaces of *records*: the ordered map from bytes to bytes that holds the store's state.

The store uses only these interfaces, so it can run on disk or in memory. A *checkpoint* is a point
in the log at which members compare their states. It is *stable* once a quorum has signed the same
digest.

Besides reading and writing, replication needs:

- a digest whose cost depends only on the changes. Members that have the same records and have
  sealed them at the same points have the same digest.
- views of the state at a checkpoint, which later writes don't affect
- the transfer of the differences between two replicas

After a restart, a member continues from the state that it last committed. This is always the state
at the newest *stable* checkpoint, so the member can still show others the state that a quorum
certified, however often it restarts. `seal` marks a checkpoint in memory, and `commit` or `write`
saves it to disk. If the disk is full, nothing is lost: the member executes the entries after the
last saved checkpoint again.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Protocol

from dwcp.wire.constants import KEY_BYTES_MAX, VALUE_BYTES_MAX
from dwcp_replica.consensus.state_tree import RangeReader
from dwcp_replica.store.digest import RangeDigest

Target = tuple[int, bytes]
"""The stable checkpoint that a state transfer aims at: its index and its state digest."""


class ReadableRecords(Protocol):
    """Read access to the records as they are at one moment."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        ...

    def scan(
        self, low: bytes, high: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the keys in [low, high) with their values, in ascending order.

        `reverse` means descending order, and None for `high` means no upper limit. Nothing may be
        written during the iteration.
        """
        ...

    def keys(self, low: bytes, high: bytes) -> Iterator[bytes]:
        """Like `scan`, but without reading the values."""
        ...


class WritableRecords(ReadableRecords, Protocol):
    """The records of a state. Only one batch writes at a time."""

    def set(self, key: bytes, value: bytes) -> None:
        """Set a key. A key can have `KEY_BYTES_MAX` bytes, and a value 8 MiB."""
        ...

    def remove(self, key: bytes) -> None:
        """Remove a key, if it exists."""
        ...


class BulkRecords(WritableRecords, Protocol):
    """The underlying records, which can also write many keys at once and compute a digest."""

    def update(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Change several keys. None removes an existing one. `changes` must not be empty."""
        ...

    def digest(self) -> bytes:
        """The digest of all records: 32 bytes.

        Its cost depends on the changes since the last call.
        """
        ...


class View(RangeReader, Protocol):
    """The state as it was at a commit, for other replicas.

    Close it soon, because it occupies disk space.
    """

    @property
    def is_open(self) -> bool:
        """True while the view can be read. The storage may close it before its reader does."""
        ...

    def close(self) -> None:
        """Release the view."""
        ...


class StateRecords(BulkRecords, Protocol):
    """Records with the functions for commits, views and state transfers."""

    @property
    def target(self) -> Target | None:
        """The checkpoint of a running state transfer, or None.

        During a transfer, the records are incomplete and must not be used.
        """
        ...

    def set_target(self, target: Target | None) -> None:
        """Start a state transfer, or end it (None). Commits all records.

        Raises DiskFull, and then changes nothing.
        """
        ...

    def seal(self, index: int) -> bytes:
        """Make the current state that of the checkpoint at `index`, and return its digest.

        This can move the bounds of the digest's ranges, so all members must seal at the same
        indexes.
        """
        ...

    def commit(self) -> bool:
        """Save the current state for a restart.

        Returns False, without any change, if the disk is full.
        """
        ...

    def write(self, upto: int) -> int | None:
        """Save a part of the sealed state of the checkpoint at `upto`.

        Returns the index of the checkpoint from which a restart would now continue, or None if more
        calls are needed or the disk is full. If another checkpoint is partly saved, that one is
        completed first.
        """
        ...

    @property
    def is_writing(self) -> bool:
        """True if a checkpoint has been saved in part, so that `write` must be called again."""
        ...

    def view(self) -> View:
        """Open a view of the last committed state."""
        ...

    def ranges(self) -> RangeDigest:
        """Return the digest's ranges, with all changes so far."""
        ...


def check_record(key: bytes, value: bytes) -> None:
    """Check the sizes of a record. Too large a record is a bug in the state machine."""
    assert 0 < len(key) <= KEY_BYTES_MAX, f"a key of {len(key)} bytes; 1 to {KEY_BYTES_MAX} may be"
    assert len(value) <= VALUE_BYTES_MAX, (
        f"a value of {len(value)} bytes; {VALUE_BYTES_MAX} at most"
    )


def check_records(changes: Mapping[bytes, bytes | None]) -> None:
    """Like `check_record`, for several records."""
    assert b"" not in changes, "a key has at least one byte"
    longest_key = max(changes, key=len)
    longest_value = max(filter(None, changes.values()), key=len, default=b"")
    check_record(longest_key, longest_value)
