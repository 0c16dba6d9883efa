"""The cluster's clock: the time since genesis, as this replica counts it. No wall clock moves it.

The leader writes its reading into each entry (Castro and Liskov 1999, §4.6), and backups compare
it with their own (rules/proposals.py). Readings stay close together by four rules:

1. The clock runs with the engine's monotonic time, but at most `AHEAD_MS` beyond the last final
   entry. After a restart it continues from the log, so it cannot be further behind than that. An
   idle cluster writes an entry in time (store/lease_voter.py). A longer outage does not count.
2. It moves forward to a reading that f+1 other members have reached. One of them is honest, and a
   delayed reading is only too low. So the clock never passes that of the fastest honest member.
3. It moves back if d+1 other members stay behind for a while, which corrects a clock that runs
   fast. The wait lets rule 2 act first, or a liar could make two members swap readings forever.
4. It is at most `INHERITED_MS` behind the last final entry. It does not follow entries more
   closely, because a lying leader could then use the tolerance again with every entry or view.
"""

from __future__ import annotations

from collections import deque
from statistics import median
from typing import Final

from dwcp.wire.constants import AHEAD_MS, BEHIND_MS, IN_FLIGHT_MAX, INHERITED_MS
from dwcp.wire.status import CLOCK_SKEW_S
from dwcp_runtime.wire.log import WALL_MS_MAX

CLOSE_MS: Final = 5000
"""A reading that is behind by less may only have been delayed."""
TICK_MS: Final = 100
"""A reading can be newer than the engine's last tick. Without this margin, the time between them
would count twice, and members would push each other forward."""


class ClusterClock:
    """This replica's reading, and those of the other members of the epoch, by their numbers.

    A reading counts for `timeout_ms`, which spans several heartbeats.
    """

    def __init__(self, f: int, faulty_max: int, timeout_ms: int) -> None:
        self._f = f
        self._faulty_max = faulty_max
        self._timeout_ms = timeout_ms
        self.ms = 0
        """The reading. It can go back, unlike the agreed time in the log."""
        self.wall_ms = 0
        """This machine's Unix time. It is only passed on, for people to read."""
        self._readings: dict[int, tuple[int, int]] = {}
        """Each member's last reading, and the engine's time when it arrived."""
        self._ahead_since_ms: int | None = None
        self._appended_ms = deque([0], maxlen=IN_FLIGHT_MAX)
        """The readings at which the last entries were appended."""
        self.wall_offsets_ms: dict[int, int] = {}
        """How far this machine's wall clock was ahead of each member's, at its last status."""

    def start(self, stamp_ms: int) -> None:
        """Continue from this time, in a new process or a new epoch."""
        self.ms = stamp_ms

    def run(self, passed_ms: int, final_ms: int, wall_ms: int) -> None:
        """Let time pass (rules 1 and 4). `final_ms` is the agreed time of the last final entry."""
        self.ms = max(
            self.ms, min(self.ms + passed_ms, final_ms + AHEAD_MS), final_ms - INHERITED_MS
        )
        self.wall_ms = min(max(wall_ms, 0), WALL_MS_MAX)

    def note_entry(self) -> None:
        """Note that an entry was appended to the log."""
        self._appended_ms.append(self.ms)

    def earliest_ms(self, transfer_ms: int) -> int:
        """The oldest time that a proposal may have, if links have been busy for `transfer_ms`.

        The proposal may have been on its way for that long. But a leader creates it only once the
        entry IN_FLIGHT_MAX before it is final. Without that limit, a liar could stop the agreed
        time by keeping a link busy.
        """
        sent_ms = max(self.ms - transfer_ms, self._appended_ms[0])
        return min(sent_ms, self.ms) - BEHIND_MS

    def hear(self, member: int, reading_ms: int, wall_ms: int, now_ms: int) -> None:
        """Take another member's clocks from its status (rules 2 and 3)."""
        self._readings[member] = (reading_ms, now_ms)
        self.wall_offsets_ms[member] = self.wall_ms - wall_ms
        recent = [
            (clock_ms, heard_ms)
            for clock_ms, heard_ms in self._readings.values()
            if now_ms - heard_ms <= self._timeout_ms
        ]
        if len(recent) <= self._f:
            self._ahead_since_ms = None
            return
        self.ms = max(self.ms, sorted(ms for ms, _ in recent)[-1 - self._f] - TICK_MS)
        # The clocks of a zone that hears nothing stop. They must not hold the others back.
        readings = sorted(ms + now_ms - at_ms for ms, at_ms in recent)
        lowest_ms = min(readings[self._faulty_max :], default=self.ms)
        # Without liars, all members follow the highest reading, so none stays ahead.
        if not self._f or self.ms - lowest_ms <= CLOSE_MS:
            self._ahead_since_ms = None
        elif self._ahead_since_ms is None:
            self._ahead_since_ms = now_ms
        elif now_ms - self._ahead_since_ms > self._timeout_ms:
            self.ms = lowest_ms
            self._ahead_since_ms = None

    def skew_ms(self, n: int, now_ms: int) -> int | None:
        """How far this machine's wall clock is ahead of the largest group of clocks that agree.

        Negative if it is behind. None if another group of the `n` members could be as large. Right
        clocks agree with each other, so they look wrong only if wrong ones outnumber them.
        """
        offsets_ms = self._recent_offsets_ms(now_ms)
        group = _largest_group(offsets_ms)
        rival = _largest_group([offset for offset in offsets_ms if offset not in group])
        unheard = n - len(offsets_ms)
        if len(group) <= max(self._f, len(rival) + unheard):
            return None
        return round(median(group))

    def is_disputed(self, n: int, now_ms: int) -> bool:
        """True if wall clocks differ, and too few agree to tell which are wrong."""
        offsets_ms = self._recent_offsets_ms(now_ms)
        do_all_agree = len(_largest_group(offsets_ms)) == len(offsets_ms)
        return not do_all_agree and self.skew_ms(n, now_ms) is None

    def _recent_offsets_ms(self, now_ms: int) -> list[int]:
        offsets_ms = [0]  # this member's own clock
        for member, (_, heard_ms) in self._readings.items():
            if now_ms - heard_ms <= self._timeout_ms:
                offsets_ms.append(self.wall_offsets_ms[member])
        return offsets_ms


def _largest_group(offsets_ms: list[int]) -> list[int]:
    """The most clocks that are all close to one of them."""
    largest: list[int] = []
    for center_ms in offsets_ms:
        group = [offset for offset in offsets_ms if abs(offset - center_ms) < CLOCK_SKEW_S * 1000]
        largest = max(largest, group, key=len)
    return largest
