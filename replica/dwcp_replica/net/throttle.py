"""Limits the processor time that each other member may waste.

A member is charged the time that its messages took here, unless the engine says that they brought
progress (`Ready.progress`). While it is in debt, its connection is not read. Times are measured, so
a faster machine takes more messages.

Reading a connection cannot be measured, and has a price for each byte. But each executed entry pays
every member for the bytes that an honest one sends for it, even late: a proposal or forwarded
requests, and votes. So the price limits only bytes that lead to no entry.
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
"""About what it takes to receive and decrypt a byte."""
CHECK_S: Final = 0.00005
"""About what it takes to check one signature on another thread."""
VOTES_BYTES: Final = 8192
"""More than the votes or certificates that a member sends for one entry."""
FORGERY_REASONS: Final = frozenset({"signature", "header-signature", "client-signature"})
"""Reasons for a refusal that no honest member gives."""
FORGERY_FACTOR: Final = 50


def peer_allowance() -> Allowance[int]:
    """Seconds of processor time for each peer."""
    return Allowance(SHARE, BURST_S, wait_ms_max=PAUSE_MS_MAX)


class Throttle:
    """Decides when each member may be read again. It reads no clock."""

    def __init__(self, allowance: Allowance[int] | None = None) -> None:
        self._allowance = peer_allowance() if allowance is None else allowance
        self._earned_ms = 0.0
        """Entries pay all members at once, by putting the allowance's clock forward."""

    def wait_ms(self, member: int, now_ms: float) -> float:
        """The time until this member may be read; usually 0."""
        return self._allowance.wait_ms(member, now_ms + self._earned_ms)

    def charge(self, member: int, took_s: float, now_ms: float, size_bytes: int = 0) -> None:
        """Count processor time, and the bytes that were read."""
        self._allowance.charge(member, took_s + size_bytes * BYTE_S, now_ms + self._earned_ms)

    def stepped(self, member: int, ready: Ready, took_s: float, now_ms: float) -> None:
        """Count a message that the engine has handled, with these effects."""
        for entry in ready.apply:
            self._earned_ms += (2 * len(entry.body) + VOTES_BYTES) * BYTE_S / SHARE * 1000
        # Such a step can also refuse forgeries that others sent early, as when it begins a view.
        if ready.progress >= 1:
            return
        reasons = {event.reason for event in ready.events if type(event) is MessageRefused}
        factor = FORGERY_FACTOR if reasons & FORGERY_REASONS else 1 - ready.progress
        self.charge(member, took_s * factor, now_ms)
