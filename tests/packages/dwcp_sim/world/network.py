"""Virtual time and the simulated network. Only the seed determines the order of events."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from random import Random
from typing import Any

Action = Callable[..., None]
Pair = tuple[str, str]
"""(sender, receiver)"""


@dataclass(slots=True)
class Link:
    """The quality of a link in one direction. Probabilities are from 0 to 1, delays in ms.

    `bytes_per_ms` is the bandwidth (0: unlimited). `free_ms` is the time until which earlier
    messages occupy the link. Directions that use the same object share its bandwidth.
    """

    delay_ms_min: int = 1
    delay_ms_max: int = 5
    drop: float = 0.0
    duplicate: float = 0.0
    bytes_per_ms: int = 0
    free_ms: float = 0.0
    carried_bytes: int = field(default=0, repr=False)


@dataclass(frozen=True, slots=True)
class Machine:
    """A machine: the error of its wall clock, the drift of all its clocks, and its sync time."""

    skew_ms: int = 0
    drift: float = 0.0
    sync_ms: int = 1


@dataclass(slots=True)
class World:
    """The clock, the planned events, and the state of the network."""

    random: Random
    now_ms: int = 0
    link: Link = field(default_factory=Link)
    links: dict[Pair, Link] = field(default_factory=dict)
    slow: dict[str, int] = field(default_factory=dict)
    lost_kinds: set[tuple[str, str]] = field(default_factory=set)
    narrow: bool = False
    """Whether members talk over ordered connections with flow control (connection.py)."""
    connected: bool = False
    """Whether running members count as connected. If not, their timeouts are the shortest."""
    steps: int = 0
    steps_max: int = 10**9
    hung: dict[object, int] = field(default_factory=dict)
    """Objects that hang, and until when. Calls to them are postponed."""
    _cut: dict[Pair, int] = field(default_factory=dict)
    _queue: list[tuple[int, int, Action, tuple[Any, ...]]] = field(default_factory=list)
    _order: int = 0

    # --- time --------------------------------------------------------------------------------

    def at(self, time_ms: int, action: Action, *args: object) -> None:
        """Call `action` at a time that has not passed yet."""
        assert time_ms >= self.now_ms, "events cannot be planned in the past"
        self._order += 1
        heapq.heappush(self._queue, (time_ms, self._order, action, args))

    def after(self, delay_ms: int, action: Action, *args: object) -> None:
        """Call `action` after a delay."""
        self.at(self.now_ms + delay_ms, action, *args)

    def run(self, until_ms: int, done: Callable[[], bool]) -> bool:
        """Let time pass until `done()` or `until_ms`. Returns True if done.

        Nothing more happens after `steps_max` steps.
        """
        queue = self._queue
        while queue and queue[0][0] <= until_ms and self.steps < self.steps_max:
            if done():
                return True
            self.now_ms, _, action, args = heapq.heappop(queue)
            self.steps += 1
            if self.hung and self.hung.get(getattr(action, "__self__", None), 0) > self.now_ms:
                self.at(self.hung[action.__self__], action, *args)  # type: ignore[attr-defined]
                continue
            action(*args)
        if not done():
            self.now_ms = max(self.now_ms, until_ms)
            return False
        return True

    # --- the network -------------------------------------------------------------------------

    def cut(self, pairs: Iterable[Pair]) -> None:
        """Block these directions. A direction can be blocked several times."""
        for pair in pairs:
            self._cut[pair] = self._cut.get(pair, 0) + 1

    def uncut(self, pairs: Iterable[Pair]) -> None:
        """Undo one block of each of these directions."""
        for pair in pairs:
            left = self._cut.get(pair, 0) - 1
            if left > 0:
                self._cut[pair] = left
            else:
                self._cut.pop(pair, None)

    def heal(self) -> None:
        """Make the whole network reliable from now on."""
        self.link = Link()
        self.links.clear()
        self.slow.clear()
        self.lost_kinds.clear()
        self.hung.clear()
        self._cut.clear()
        self.narrow = False

    def rtt_ms(self, one: str, other: str) -> int:
        """The mean round trip between two machines."""
        there, back = (self.links.get(pair, self.link) for pair in ((one, other), (other, one)))
        return sum(link.delay_ms_min + link.delay_ms_max for link in (there, back)) // 2

    def deliver(self, pair: Pair, size: int, action: Action, *args: object) -> None:
        """Send a message.

        It can be lost, delayed, duplicated, overtaken, or wait for a busy link.
        """
        link = self.links.get(pair, self.link)
        chance = self.random.random
        if self.loses(pair):
            return
        copies = 2 if link.duplicate and chance() < link.duplicate else 1
        for _ in range(copies):
            self.after(int(self.travel_ms(pair, size)), action, *args)

    def loses(self, pair: Pair) -> bool:
        """Decide whether the next message in this direction is lost."""
        drop = self.links.get(pair, self.link).drop
        return pair in self._cut or bool(drop and self.random.random() < drop)

    def travel_ms(self, pair: Pair, size: int) -> float:
        """Occupy the link with a message, and return the time until the message arrives."""
        link = self.links.get(pair, self.link)
        spread = link.delay_ms_max - link.delay_ms_min + 1
        delay = link.delay_ms_min + int(self.random.random() * spread) + self.slow.get(pair[0], 0)
        link.carried_bytes += size
        if not link.bytes_per_ms:
            return delay
        link.free_ms = max(link.free_ms, self.now_ms) + size / link.bytes_per_ms
        return delay + link.free_ms - self.now_ms
