"""`Records`: the ordered map of keys and values in which every state machine keeps its state.

Besides reading and writing, records provide what replication needs:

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

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any, Final, NoReturn, Protocol

from sortedcontainers import SortedDict

from dwcp.wire.operations import MAX_KEY_BYTES
from dwcp_replica.consensus.state_ranges import RangeTable
from dwcp_replica.consensus.state_tree import RangeReader
from dwcp_replica.store.digest import EMPTY, LISTING, RangeDigest
from dwcp_runtime.wire.state import StateRange

KEY_BYTES_MAX: Final = MAX_KEY_BYTES + 16
"""The maximum size of a record's key: a client's key and a prefix."""
VALUE_BYTES_MAX: Final = 8 * 1024 * 1024
"""The maximum size of a value. A record must fit into a message to another replica."""

Target = tuple[int, bytes]
"""The stable checkpoint that a state transfer aims at: its index and its state digest."""


class Reading(Protocol):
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


class Records(Reading, Protocol):
    """The records of a state. Only one batch writes at a time."""

    def set(self, key: bytes, value: bytes) -> None:
        """Set a key. A key can have `KEY_BYTES_MAX` bytes, and a value 8 MiB."""
        ...

    def remove(self, key: bytes) -> None:
        """Remove a key, if it exists."""
        ...


class BulkRecords(Records, Protocol):
    """Records as they are stored, without a layer that follows each change."""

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
        """False once the view is closed, which the records may do early. It cannot be read then."""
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
    check_record(max(changes, key=len), max(filter(None, changes.values()), key=len, default=b""))


class MemoryNodes:
    """The ranges and listings of a digest, in memory."""

    def __init__(self, by_name: dict[bytes, bytes]) -> None:
        self.by_name = by_name
        self.get = by_name.get

    def set(self, name: bytes, node: bytes | None) -> None:
        """See digest.Nodes."""
        if node is None:
            del self.by_name[name]
        else:
            self.by_name[name] = node

    def fail(self) -> NoReturn:
        """See digest.Nodes."""
        raise AssertionError("a record in memory was changed behind the digest's back")


class MemoryView:
    """A committed state, with the `target` of that time."""

    is_open = True

    def __init__(
        self,
        records: dict[bytes, bytes],
        nodes: dict[bytes, bytes],
        table: RangeTable,
        target: Target | None,
    ) -> None:
        self.records = records
        self.nodes = nodes
        self.target = target
        self._table = table

    @cached_property
    def _keys(self) -> list[bytes]:
        return sorted(self.records)

    def table(self) -> RangeTable:
        """See View."""
        return self._table

    def listing(self, range_: StateRange) -> bytes:
        """See View."""
        return self.nodes.get(LISTING + range_.low, b"")

    def records_in(self, range_: StateRange) -> Iterator[tuple[bytes, bytes]]:
        """See View."""
        keys, high = self._keys, range_.high
        stop = None if high is None else bisect_left(keys, high)
        return ((key, self.records[key]) for key in keys[bisect_left(keys, range_.low) : stop])

    def close(self) -> None:
        """See View."""


class MemoryRecords:
    """Records in memory: for the simulator, for tests, and for clients that verify answers.

    `committed` is the state that a restart would load. It is replaced and never modified.
    """

    def __init__(self, committed: MemoryView | None = None) -> None:
        committed = committed or MemoryView({}, {}, EMPTY, None)
        self.committed = committed
        self._map: Any = SortedDict(committed.records)
        self._nodes = MemoryNodes(dict(committed.nodes))
        self._digest = RangeDigest(self.get, self.scan, self._nodes, committed.table())
        self._target = committed.target
        self._sealed: dict[int, MemoryView] = {}

    def __len__(self) -> int:
        return len(self._map)

    def get(self, key: bytes) -> bytes | None:
        """See Reading."""
        value: bytes | None = self._map.get(key)
        return value

    def scan(
        self, low: bytes, high: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """See Reading."""
        keys = self._map.irange(low, high, inclusive=(True, False), reverse=reverse)
        return ((key, self._map[key]) for key in keys)

    def keys(self, low: bytes, high: bytes) -> Iterator[bytes]:
        """See Reading."""
        keys: Iterator[bytes] = self._map.irange(low, high, inclusive=(True, False))
        return keys

    def set(self, key: bytes, value: bytes) -> None:
        """See Records."""
        check_record(key, value)
        self._digest.will_change((key,))
        self._map[key] = value

    def update(self, changes: Mapping[bytes, bytes | None]) -> None:
        """See Records."""
        check_records(changes)
        self._digest.will_change(changes)
        for key, value in changes.items():
            if value is None:
                del self._map[key]
            else:
                self._map[key] = value

    def remove(self, key: bytes) -> None:
        """See Records."""
        if key in self._map:
            self._digest.will_change((key,))
            del self._map[key]

    def digest(self) -> bytes:
        """See Records."""
        return self.ranges().table().digest

    @property
    def target(self) -> Target | None:
        """See StateRecords."""
        return self._target

    def set_target(self, target: Target | None) -> None:
        """See StateRecords."""
        self._target = target
        self.commit()

    def seal(self, index: int) -> bytes:
        """See StateRecords."""
        self.ranges().rebalance()
        self._sealed[index] = self._copy()
        return self.digest()

    def _copy(self) -> MemoryView:
        table = self.ranges().table()
        return MemoryView(dict(self._map), dict(self._nodes.by_name), table, self._target)

    def commit(self) -> bool:
        """See StateRecords."""
        self.committed = self._copy()
        self._sealed.clear()
        return True

    def write(self, upto: int) -> int:
        """See StateRecords. In memory, one call is always enough."""
        for index in sorted(index for index in self._sealed if index <= upto):
            self.committed = self._sealed.pop(index)
        return upto

    @property
    def is_writing(self) -> bool:
        """See StateRecords."""
        return False

    def view(self) -> MemoryView:
        """See StateRecords."""
        return self.committed

    def ranges(self) -> RangeDigest:
        """See StateRecords."""
        self._digest.flush()
        return self._digest
