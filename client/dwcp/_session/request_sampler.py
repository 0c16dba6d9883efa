"""Decides which requests go to all members at once, and not only to the leader.

Backups can only judge the leader by requests that they have seen. So a sample of the requests goes
to all members. A lying leader could serve those quickly, and delay or ignore the rest. If the rest
takes much longer than the sample, all requests go to all members for a while.

This module reads no clock. Times are in milliseconds.
"""

from __future__ import annotations

from typing import Final

from dwcp.wire.envelope import SAMPLE_EVERY_MIN, SAMPLE_MS

SAMPLE_BYTES_MAX: Final = 64 * 1024
"""Larger requests are too expensive as a sample, and their times are not comparable."""
FACTOR: Final = 1.5
SLACK_MS: Final = 2
"""A request may take FACTOR times as long as the sample, plus SLACK_MS. Any more is lost time."""
LOST_MS_MAX: Final = 750
"""How much time a client loses, compared with the sample, before it sends everything to all."""
DISTRUST_MS: Final = 10_000


class RequestSampler:
    """Compares the latency of requests that went to all members with that of the others."""

    def __init__(self) -> None:
        self._sample_ms = 0
        self._waited_ms = 0
        self._unsampled = 0
        self._lost_ms = 0.0
        self._answered_ms = 0
        self._distrust_until_ms = 0

    def should_broadcast(self, size_bytes: int, now_ms: int) -> bool:
        """True if this new request should go to all members."""
        self._unsampled += 1
        is_due = self._waited_ms >= SAMPLE_MS and self._unsampled >= SAMPLE_EVERY_MIN
        if is_due and size_bytes <= SAMPLE_BYTES_MAX:
            self._waited_ms = self._unsampled = 0
            return True
        return now_ms < self._distrust_until_ms

    def broadcast_answered(self, took_ms: int) -> None:
        """A request that went to all members was answered."""
        self._sample_ms = took_ms

    def leader_only_answered(self, took_ms: int, now_ms: int) -> None:
        """A request that first went only to the leader was answered."""
        span_ms = min(took_ms, now_ms - self._answered_ms)  # requests overlap
        self._answered_ms = now_ms
        self._waited_ms += span_ms
        allowed_ms = FACTOR * self._sample_ms + SLACK_MS
        # The share is negative for a quick answer, which makes up for earlier slow answers.
        lost_share = max(-1.0, 1 - allowed_ms / max(took_ms, 1))
        self._lost_ms = max(0.0, self._lost_ms + span_ms * lost_share)
        if self._lost_ms > LOST_MS_MAX:
            self._lost_ms = 0.0
            self._distrust_until_ms = now_ms + DISTRUST_MS
