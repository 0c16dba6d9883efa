"""Computes the extra time that a timeout must allow for a large message on a slow link."""

from __future__ import annotations

SLOWEST_LINK_BYTES_PER_S = 25_000
"""The lowest supported rate of a connection: a link of 1 Mbit/s that five connections share."""
TLS_RECORD_BYTES = 16 * 1024
"""The largest TLS record. A receiver can decrypt nothing until a whole record has arrived."""


def transfer_ms(size: int) -> int:
    """The time in which the slowest supported connection carries `size` bytes.

    Add it to a timeout for the bytes that we have sent, and for those that have really arrived.
    Never count bytes that the other party only announces. A liar that trickles then runs out of
    time, and one that sends at full speed runs into the limit on the size.
    """
    return size * 1000 // SLOWEST_LINK_BYTES_PER_S
