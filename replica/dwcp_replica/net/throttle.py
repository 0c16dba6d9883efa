"""Limits the processor time that each other member may waste.

A hostile member could keep this replica busy with useless messages. So each member has an allowance
of processor time, which refills steadily. The measured time of its messages is charged to it,
unless the engine says that they advanced consensus (`Ready.progress`). While the allowance is used
up, server.py does not read the member's connection.

The time to receive and decrypt data cannot be measured, so every byte is charged at a fixed rate.
That alone would throttle honest members under load. So for each executed log entry, all members get
a refund for the bytes that an honest member sends for such an entry.
"""

from __future__ import annotations

from typing import Final

from dwcp.limits import Allowance
from dwcp_replica.consensus.effects import MessageRefused, Ready

SHARE: Final = 0.2
"""Processor time that one member may waste, as a share of one core."""
BURST_S: Final = 1.0
"""Processor time that a member may waste at once."""
PAUSE_MS_MAX: Final = 60_000
BYTE_S: Final = 5e-9
"""The estimated time to receive and decrypt a byte."""
CHECK_S: Final = 0.00005
"""The estimated time to check one signature on another thread."""
VOTES_BYTES: Final = 8192
"""An upper bound for the votes or certificates that a member sends for one entry."""
FORGERY_REASONS: Final = frozenset({"signature", "header-signature", "client-signature"})
"""The engine never refuses an honest member's message for these reasons."""
FORGERY_FACTOR: Final = 50
"""A message with a forged signature is charged this multiple of its time."""


def peer_allowance() -> Allowance[int]:
    """Seconds of processor time for each peer."""
    return Allowance(SHARE, BURST_S, wait_ms_max=PAUSE_MS_MAX)


class Throttle:
    """Decides when each member's connection may be read again. The caller passes in the time."""

    def __init__(self, allowance: Allowance[int] | None = None) -> None:
        self._allowance = peer_allowance() if allowance is None else allowance
        self._earned_ms = 0.0
        """The refunds so far. They are added to the clock, which refills all allowances at once."""

    def wait_ms(self, member: int, now_ms: float) -> float:
        """The time until this member may be read; usually 0."""
        return self._allowance.wait_ms(member, now_ms + self._earned_ms)

    def charge(self, member: int, took_s: float, now_ms: float, size_bytes: int = 0) -> None:
        """Count processor time, and the bytes that were read."""
        self._allowance.charge(member, took_s + size_bytes * BYTE_S, now_ms + self._earned_ms)

    def stepped(self, member: int, ready: Ready, took_s: float, now_ms: float) -> None:
        """Count a message that the engine has handled, with these effects."""
        for entry in ready.apply:
            refund_bytes = 2 * len(entry.body) + VOTES_BYTES
            self._earned_ms += refund_bytes * BYTE_S / SHARE * 1000
        # A useful message is free even if the engine reports forgeries with it. It may have
        # unblocked waiting messages of other members, and the forgeries may be theirs.
        if ready.progress >= 1:
            return
        reasons = {event.reason for event in ready.events if type(event) is MessageRefused}
        factor = FORGERY_FACTOR if reasons & FORGERY_REASONS else 1 - ready.progress
        self.charge(member, took_s * factor, now_ms)
