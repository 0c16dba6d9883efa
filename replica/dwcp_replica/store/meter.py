"""Counts the work of operations, so that none of them keeps a member busy for long.

The unit is the work of reading one small key, about 3 µs. All members must refuse the same
operations. So count only what the log determines: never the time, and never work that a cache
saves on one member and not on another. Work that cannot be counted this way must be cheap.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from dwcp.wire.constants import (
    READ_BYTES_PER_UNIT,
    WRITTEN_BYTES_PER_UNIT,
)

UNLIMITED: Final = sys.maxsize


class OverBudgetError(Exception):
    """The operation needs more work than its budget allows. The caller undoes it."""


class WorkMeter:
    """Counts units of work in `used`. Only differences matter, so the total is not stored."""

    def __init__(self) -> None:
        self.used = 0
        self._limit = UNLIMITED
        self._exempts = True

    def start(self, budget: int, *, exempts: bool = True) -> None:
        """Allow `budget` more units until `stop`. If `exempts` is false, no work is exempt."""
        self._limit = self.used + budget
        self._exempts = exempts

    def stop(self) -> None:
        """Go on counting without a limit."""
        self._limit = UNLIMITED

    def charge(self, units: int, read_bytes: int = 0, written_bytes: int = 0) -> None:
        """Count work. Raises OverBudgetError."""
        self.used += units
        if read_bytes >= READ_BYTES_PER_UNIT or written_bytes >= WRITTEN_BYTES_PER_UNIT:
            self.used += read_bytes // READ_BYTES_PER_UNIT + written_bytes // WRITTEN_BYTES_PER_UNIT
        if self.used > self._limit:
            raise OverBudgetError

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Do not count this work, because it differs between members."""
        used = self.used
        limit = self._limit
        self._limit = UNLIMITED
        try:
            yield
        finally:
            self.used = used
            self._limit = limit

    @contextmanager
    def exempt(self) -> Iterator[None]:
        """Count this work, but not towards the budget: a client must be able to delete its keys."""
        if not self._exempts:
            yield
            return
        left = self._limit - self.used
        self._limit = UNLIMITED
        try:
            yield
        finally:
            self._limit = self.used + left


class RecentWork:
    """The work that each payer has recently caused. A payer is a client, or all clients of a site.

    This is replicated state. It carries over from one log entry to the next, because the leader
    orders entries ahead of their execution. Separate budgets for each entry would add up.
    """

    def __init__(self, saved: Iterable[tuple[bytes, int]] = ()) -> None:
        self._units = dict(saved)

    def of(self, payer: bytes) -> int:
        """The payer's work that has not been forgiven yet."""
        return self._units.get(payer, 0)

    def add(self, payer: bytes, units: int) -> None:
        """Count the work of a request."""
        self._units[payer] = self.of(payer) + units

    def forgive(self, units: int) -> None:
        """Subtract this much work from each payer, and forget the payers that reach zero."""
        self._units = {
            payer: spent - units for payer, spent in self._units.items() if spent > units
        }

    def saved(self) -> tuple[tuple[bytes, int], ...]:
        """The stored form. It is sorted, so that all members store the same bytes."""
        return tuple(sorted(self._units.items()))
