"""The interface through which the connections between members count their problems.

api/metrics.py implements it with Prometheus counters, so this package need not import them.
"""

from __future__ import annotations

from typing import Protocol


class PeerCounters(Protocol):
    """Counts refusals and losses of the transport. Reasons come from a fixed list."""

    def frame_refused(self, reason: str) -> None:
        """An incoming connection or frame was refused and changed nothing."""
        ...

    def read_paused(self) -> None:
        """A peer sent too much, so its next frame has to wait."""
        ...

    def dial_failed(self, reason: str) -> None:
        """A connection to a peer could not be made or was lost."""
        ...

    def frames_dropped(self, count: int) -> None:
        """A peer's queue was full, so this many of its oldest frames were dropped."""
        ...
