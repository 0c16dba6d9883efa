"""Limits how many bytes of requests a client has in flight. This limit is the *window*.

After a request is sent, the client cannot cancel it, and later requests have to wait behind it. A
backlog should therefore stay in the client, where calls can still be dropped. The members get only
as much work as they can execute in a short time (docs/design/limits.md).

After each answer, the window is adjusted as in FAST TCP (Wei, Jin, Low and Hegde 2006). The new
size is `bytes in flight * allowed latency / measured latency + BYTES_MIN`. Under load, all clients
lose the same fraction of their windows, and gain the same `BYTES_MIN`. A large window thus loses
more bytes than a small one, until all windows are equal. This holds only among clients that have
seen the same lowest latency. A client that has seen only slower answers keeps a larger window.

This module does no I/O and reads no clock. Each `OperationQueue` has one window.
"""

from __future__ import annotations

from typing import Final

BYTES_MIN: Final = 4096
INITIAL_BYTES: Final = 64 * 1024
"""The window starts small, so that a client's first burst does not delay other clients.

While the window is fully used, it grows with each quick answer.
"""
QUEUED_MS: Final = 250
"""The allowed latency is twice the lowest latency seen, plus this much time for queueing."""
QUICKEST_MS_MAX: Final = 500
"""A cap on the lowest latency seen.

A client that starts during an overload sees only slow answers, and must not take them as normal.
"""
NEWEST_SHARE: Final = 4
"""The newest answer has a weight of 1/4 in the moving average `usual_ms`."""
LARGE_BYTES: Final = 256 * 1024
LARGE_IN_FLIGHT: Final = 4
"""This many requests may be in flight even if large values have filled the window.

Otherwise the network would be idle while the members vote on a large value. Voting takes three
rounds of messages. So the members can vote on three requests while the client sends a fourth.
"""


class SendWindow:
    """The window's size and the requests in flight.

    A request can contain several calls. It is identified by the number (ticket) of its first call.
    """

    def __init__(self) -> None:
        self.size_bytes: float = INITIAL_BYTES
        self.usual_ms = 0.0
        self.served_ms = 0.0
        """A clock that runs only while the members are answering. It stops during an election."""
        self.sent: dict[int, tuple[int, int, int]] = {}
        """Maps each request to (size, total bytes in flight after sending, time of sending)."""
        self._used_bytes = 0
        self._answered_ms = 0
        self._quickest_ms = QUICKEST_MS_MAX

    @property
    def room_bytes(self) -> float:
        """How large the next request may be, or 0 if the window is full."""
        left = self.size_bytes - self._used_bytes
        if len(self.sent) < LARGE_IN_FLIGHT and self._used_bytes >= LARGE_BYTES:
            left = max(left, BYTES_MIN)  # allow one more call, but not a large batch of calls
        if left < BYTES_MIN:
            return 0
        # One request gets at most half of the window. The client can then prepare a second request
        # while the members work on the first.
        return min(left, max(self.size_bytes / 2, BYTES_MIN))

    def add(self, ticket: int, size_bytes: int, now_ms: int) -> None:
        """Note that a request was sent."""
        self._used_bytes += size_bytes
        self.sent[ticket] = size_bytes, self._used_bytes, now_ms

    def remove(self, ticket: int, answered_ms: int | None = None) -> None:
        """Remove a request and adapt the window. `answered_ms` is None if no answer came."""
        size_bytes, used_bytes, sent_ms = self.sent.pop(ticket)
        self._used_bytes -= size_bytes
        if answered_ms is None:
            return
        took_ms = max(1, answered_ms - sent_ms)
        self.served_ms += min(answered_ms - self._answered_ms, took_ms, 2 * self.usual_ms)
        self.usual_ms += (took_ms - self.usual_ms) / NEWEST_SHARE
        self._answered_ms = answered_ms
        # A tiny window means that answers are slow although we send little. A disk or a link may
        # have become permanently slower, so that `_quickest_ms` is outdated. Raise it by 1 ms per
        # answer. This raises the allowed latency, so that the window can grow again.
        forgotten_ms = 1 if self.size_bytes < 4 * BYTES_MIN else 0
        self._quickest_ms = min(self._quickest_ms + forgotten_ms, took_ms, QUICKEST_MS_MAX)
        ratio = (2 * self._quickest_ms + QUEUED_MS) / took_ms
        # A quick answer never shrinks the window, even if little was in flight.
        floor_bytes = self.size_bytes if ratio > 1 else 0
        self.size_bytes = max(used_bytes * ratio + BYTES_MIN, floor_bytes)
