"""The engine's clock: monotonic, and without the time in which this process was not scheduled.

A process that was not scheduled reads its clock before it reads the messages that arrived
meanwhile. If all of that time counted, it would conclude that a working leader is silent. On a busy
machine, members would replace one good leader after another. So if a reading of the clock is late,
the clock skips the delay.

It must not skip too much. On a machine that is always busy, every reading is late, and a dead
leader would be replaced only after many times the timeout. After skipping a delay, the clock
therefore counts everything until `COUNTED_PER_LEFT_OUT` times as long has passed. A timeout then
takes at most 4/3 of its nominal time, plus the longest delay.

The clock also stands while the member executes slow entries. All members execute them, and none
votes meanwhile, so this time says nothing about the leader.

Members do much the same work, so the leader is probably delayed as much as this member. The clock
remembers the longest recent delay, and the timeouts allow for it (state/timers.py).

This module reads no clock. The caller passes the readings in, which lets the simulator use it.
"""

from __future__ import annotations

from math import inf
from typing import Final

LATE_S: Final = 0.02
"""Event loops are often late by this much. It always counts."""
COUNTED_PER_LEFT_OUT: Final = 3
EXECUTION_COUNTED_S: Final = 0.5
"""This much of each execution counts, so a leader cannot stop the clock with a series of them."""
DELAY_HALF_LIFE_S: Final = 15.0


class ListeningClock:
    """A time in seconds that never goes back, whatever the order of readings and delays.

    Each reading adds to the previous time, and never a negative amount.
    """

    def __init__(self) -> None:
        self._read_s: float | None = None
        self._now_s = 0.0
        self._to_count_s = 0.0
        self._stands_from_s = inf
        self._delay_s = 0.0

    @property
    def delay_ms(self) -> int:
        """The longest recent delay. It halves every DELAY_HALF_LIFE_S."""
        return int(self._delay_s * 1000)

    def note_delay(self, delay_s: float) -> None:
        """Note that messages of this member have had to wait for this long."""
        if delay_s > LATE_S:
            self._delay_s = max(self._delay_s, delay_s)

    def forget_delay(self) -> None:
        """Forget the delays of this member's start. The leader had none of that work."""
        self._delay_s = 0.0

    def begin_execution(self, monotonic_s: float) -> None:
        """Note that the member executes entries from now on."""
        self._stands_from_s = monotonic_s + EXECUTION_COUNTED_S

    def end_execution(self) -> None:
        """Note that the entries are executed."""
        self._stands_from_s = inf

    def advance(self, monotonic_s: float, due_s: float) -> float:
        """The engine's time at this reading of a monotonic clock, which was due at `due_s`."""
        if self._read_s is None:
            self._read_s = self._now_s = monotonic_s
        passed_s = max(0.0, monotonic_s - self._read_s)
        expected_s = max(0.0, due_s - self._read_s)
        self._delay_s *= 0.5 ** (passed_s / DELAY_HALF_LIFE_S)
        self.note_delay(passed_s - expected_s)
        running_s = min(passed_s, max(0.0, self._stands_from_s - self._read_s))
        counted_s = min(running_s, max(expected_s + LATE_S, self._to_count_s))
        left_out_s = running_s - counted_s
        self._to_count_s = max(self._to_count_s - counted_s, COUNTED_PER_LEFT_OUT * left_out_s)
        self._read_s += passed_s
        self._now_s += counted_s
        return self._now_s
