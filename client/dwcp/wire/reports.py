"""The operations with which members report through the log, and requests for another leader.

Members report facts that only they can observe, such as their network, their disk or the expiry of
a lease. Every replica sees the same reports at the same point of the log, and draws the same
conclusions.

A member sends each report alone in an *envelope*, a request that it signs with its identity key.
The envelope is ordered like a client's, so a leader cannot ignore it for long.

Clients send no reports. They are in this package because an envelope can contain any `Operation`.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from dwcp.wire.constants import RENEWALS_PER_VOTE, REPORTED_STEPS_MAX
from dwcp.wire.signing import Count, PublicKey

Microseconds = Annotated[int, Meta(ge=0, le=3_600_000_000)]

Renewal = tuple[Count, Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]]
"""One renewal of a lease: (the renewal's number, the lease's id)."""
Renewals = Annotated[tuple[Renewal, ...], Meta(max_length=RENEWALS_PER_VOTE)]


Step = tuple[Count, Count, Count]
"""A part of an entry's execution: (log index, place in the entry, operation).

Envelopes and housekeeping tasks each have a place. Operations count from 1, and 0 means the whole
envelope or task.
"""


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


class LeaseVote(Struct, frozen=True, array_like=True, tag="lease_vote"):
    """A member says which leases have expired by its clock.

    Each grant and each renewal gets a number that is never used again. A vote names renewals, so a
    later renewal voids it.

    - `sequence` must be higher than in the member's last vote.
    - `first` is the sequence number of the member's first vote since it restarted its lease timers,
      as it does after an outage. Its earlier votes no longer count.
    - `running_ms` is the time since that restart.
    - `expired`: the renewals after which the whole time to live has passed.
    - `halfway`: those after which half of it has passed. They only limit the remaining time that
      is reported to clients.
    """

    sequence: Count
    first: Count
    running_ms: Count
    expired: Renewals = ()
    halfway: Renewals = ()


class LeaseVoted(Struct, frozen=True, array_like=True, tag="lease_vote"):
    """The vote was counted."""


class FailureReport(Struct, frozen=True, array_like=True, tag="failure_report"):
    """The oldest steps that raised an exception on this member and that no quorum has confirmed.

    It replaces the member's earlier report, which must have a lower `sequence`. See
    docs/design/storage.md, "When an operation fails unexpectedly".
    """

    sequence: Count
    steps: Annotated[tuple[Step, ...], Meta(max_length=REPORTED_STEPS_MAX)]


class FailureReported(Struct, frozen=True, array_like=True, tag="failure_reported"):
    """The report was counted."""


class DiskReport(Struct, frozen=True, array_like=True, tag="disk_report"):
    """What a member says about its disk. It replaces a report with a lower `sequence`.

    - `is_low`: the member is too low on space to take more data.
    - `wants_turn`: it waits for its turn to defragment, or is using it.
    - `defragmented`: the number of the last DefragmentRequest that it has dealt with.
    - `file_bytes`: the size of its state's file.
    """

    sequence: Count
    is_low: bool = False
    wants_turn: bool = False
    defragmented: Count = 0
    file_bytes: Count = 0


class DiskReported(Struct, frozen=True, array_like=True, tag="disk_reported"):
    """The report was counted."""
