"""How long to wait before the next attempt."""

from __future__ import annotations

from typing import NamedTuple


class Backoff(NamedTuple):
    """A wait that doubles from `first_ms` up to `longest_ms`. It is never below `first_ms`."""

    first_ms: int
    longest_ms: int

    def wait_ms(self, doublings: int) -> int:
        """The wait after this many earlier ones in a row."""
        doubled_ms = self.first_ms << min(doublings, self.longest_ms.bit_length())
        return max(self.first_ms, min(doubled_ms, self.longest_ms))

    def wait_s(self, doublings: int) -> float:
        """The same in seconds, for asyncio."""
        return self.wait_ms(doublings) / 1000
