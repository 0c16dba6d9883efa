"""The engine's access to the replicated state, as ranges of records (state_ranges.py).

The shell owns the state (store/, durable/) and passes it to the engine.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

from dwcp_replica.consensus.state_ranges import RangeTable
from dwcp_runtime.wire.state import StateRange


class RangeReader(Protocol):
    """Read access to a state by its ranges."""

    def table(self) -> RangeTable:
        """Return all ranges."""
        ...

    def listing(self, range_: StateRange) -> bytes:
        """Return the listing of the range with these bounds."""
        ...

    def records_in(self, range_: StateRange) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the records within these bounds, in ascending order."""
        ...


class StateTree(Protocol):
    """The replicated state. During a transfer, the engine also writes to it."""

    def own(self) -> RangeReader:
        """Return this replica's own state. Call it again after a change."""
        ...

    def align(self, ranges: Sequence[StateRange]) -> list[StateRange]:
        """Give this replica's ranges the bounds of these consecutive ones, and return them."""
        ...

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Set or remove (None) records."""
        ...

    def save(self) -> None:
        """Save what was written so far."""
        ...

    def holds(self, index: int) -> bool:
        """True if the state at this checkpoint can be sent to others."""
        ...

    def shown(self, index: int) -> RangeReader:
        """Return the state at a checkpoint that this replica `holds`."""
        ...
