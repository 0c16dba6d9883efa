"""Columns of numbers in images: the differences between neighbours, and runs of equal ones.

Someone who types makes one operation after another, so most columns rise by one for a long time.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from itertools import accumulate, chain, compress, repeat
from operator import ne, sub

from msgspec import Struct

from dwcp.wire.signing import Count


class Column(Struct, frozen=True, array_like=True):
    """Numbers from 0 to 2**63 - 1. Each step is repeated by its count, or once without `counts`."""

    steps: tuple[int, ...] = ()
    counts: tuple[Count, ...] = ()

    def __post_init__(self) -> None:
        if self.counts and len(self.counts) != len(self.steps):
            raise ValueError("a column needs one count for each step")

    def __len__(self) -> int:
        return sum(self.counts) or len(self.steps)

    @classmethod
    def of(cls, numbers: Sequence[int]) -> Column:
        """Encode numbers. Equal numbers give equal columns."""
        steps = tuple(map(sub, numbers, chain((0,), numbers)))
        starts = list(compress(range(len(steps)), map(ne, steps, chain((None,), steps))))
        if 2 * len(starts) >= len(steps):
            return cls(steps)
        counts = map(sub, (*starts[1:], len(steps)), starts)
        return cls(tuple(steps[at] for at in starts), tuple(counts))

    def numbers(self) -> array[int]:
        """Decode the numbers. Check the length first: a few bytes can stand for very many."""
        steps: Iterable[int] = self.steps
        if self.counts:
            if not any(self.steps[1:]) and (self.counts[0] == 1 or not self.steps[0]):
                return array("q", self.steps[:1]) * len(self)
            steps = chain.from_iterable(map(repeat, self.steps, self.counts))
        # An unsigned array fills almost twice as fast.
        return array("q", array("Q", accumulate(steps)).tobytes())
