"""Limits the work that a client has in flight, by how long answers take (docs/design/limits.md).

A signed request cannot be taken back, and nothing overtakes it. So a backlog must stay in the
client, where it can be dropped. The members get only as much as they execute in a short time.

The rule is that of FAST TCP (Wei, Jin, Low and Hegde 2006): scale what was in flight by the ratio
of the allowed time to the measured one, and add a constant. The constant makes clients that
compete end up with equal windows.

This module does no I/O and reads no clock. Each `OperationQueue` has one window.
"""

from __future__ import annotations

from typing import Final

BYTES_MIN: Final = 4096
INITIAL_BYTES: Final = 64 * 1024
"""A client's first burst must not hold up others. A full window grows with each quick answer."""
QUEUED_MS: Final = 250
"""An answer may take this much longer than twice the quickest one."""
QUICKEST_MS_MAX: Final = 500
"""Caps the quickest time, because a client that starts during an overload sees no quick answer."""
NEWEST_SHARE: Final = 4
"""The newest answer has a weight of 1/4 in the moving average `usual_ms`."""
LARGE_BYTES: Final = 256 * 1024
LARGE_IN_FLIGHT: Final = 4
"""This many requests may be in flight even if large values have filled the window.

Otherwise the links would be idle while the members vote. An answer takes three exchanges among the
members, so a fourth value must be on its way.
"""


class SendWindow:
    """The requests in flight, each under the ticket of its first call."""

    def __init__(self) -> None:
        self.size_bytes: float = INITIAL_BYTES
        self.usual_ms = 0.0
        self.served_ms = 0.0
        """A clock that runs only while the members answer, and so stops for a leader change."""
        self.sent: dict[int, tuple[int, int, int]] = {}
        """For each request: its size, the bytes in flight including it, and when it was sent."""
        self._used_bytes = 0
        self._answered_ms = 0
        self._quickest_ms = QUICKEST_MS_MAX

    @property
    def room_bytes(self) -> float:
        """How large the next request may be, or 0 if the window is full."""
        left = self.size_bytes - self._used_bytes
        if len(self.sent) < LARGE_IN_FLIGHT and self._used_bytes >= LARGE_BYTES:
            left = max(left, BYTES_MIN)  # enough for one more call, and not for a batch
        if left < BYTES_MIN:
            return 0
        # A request gets half of the window, so that the client and the members work in parallel.
        return min(left, max(self.size_bytes / 2, BYTES_MIN))

    def add(self, ticket: int, size_bytes: int, now_ms: int) -> None:
        """A request has left."""
        self._used_bytes += size_bytes
        self.sent[ticket] = size_bytes, self._used_bytes, now_ms

    def remove(self, ticket: int, answered_ms: int | None = None) -> None:
        """Remove a request and adapt the window. `answered_ms` is None if it got no answer."""
        size_bytes, used_bytes, sent_ms = self.sent.pop(ticket)
        self._used_bytes -= size_bytes
        if answered_ms is None:
            return
        took_ms = max(1, answered_ms - sent_ms)
        self.served_ms += min(answered_ms - self._answered_ms, took_ms, 2 * self.usual_ms)
        self.usual_ms += (took_ms - self.usual_ms) / NEWEST_SHARE
        self._answered_ms = answered_ms
        # If even a small window is slow, a disk or a link may have become slower for good.
        forgotten_ms = 1 if self.size_bytes < 4 * BYTES_MIN else 0
        self._quickest_ms = min(self._quickest_ms + forgotten_ms, took_ms, QUICKEST_MS_MAX)
        ratio = (2 * self._quickest_ms + QUEUED_MS) / took_ms
        # A quick answer never shrinks the window, even if little was in flight.
        floor_bytes = self.size_bytes if ratio > 1 else 0
        self.size_bytes = max(used_bytes * ratio + BYTES_MIN, floor_bytes)
