"""The members' network reports, which decide the mode, and requests for another leader.

Members measure their network and report it through the log. Every replica thus sees the same
reports at the same point of the log, and computes the same mode from them. A report is the only
operation in its envelope, in session 0, and the member signs it with its identity key. It is
ordered like a client's request, so a primary cannot ignore it for long.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from dwcp.wire.signing import Count, PublicKey

Microseconds = Annotated[int, Meta(ge=0, le=3_600_000_000)]


class NetworkReport(Struct, frozen=True, array_like=True, tag="network_report"):
    """The network between a member and the nearest members that make up a quorum with it.

    None means unknown, and the report then does not count for this value. `stamp_ms` is the
    member's estimate of the agreed time, and must be higher than in its last report. Round trip and
    jitter are in microseconds, `loss_ppm` counts retransmitted segments per million, and `rate_bps`
    is in bits per second.
    """

    stamp_ms: Count
    rtt_us: Microseconds | None = None
    jitter_us: Microseconds | None = None
    loss_ppm: Annotated[int, Meta(ge=0, le=1_000_000)] | None = None
    rate_bps: Count | None = None


class NetworkReported(Struct, frozen=True, array_like=True, tag="network_report"):
    """The report was accepted. It counts until the member's next report, or until it is too old."""


class HandOverRequest(Struct, frozen=True, array_like=True, tag="hand_over"):
    """Ask the leader to hand over to the member with this key. Requires admin rights."""

    member: PublicKey


class HandOverResponse(Struct, frozen=True, array_like=True, tag="hand_over"):
    """The request was accepted. The leader hands over only if the member can lead at once."""
