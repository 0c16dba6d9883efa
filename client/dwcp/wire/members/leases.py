"""The votes with which members end leases.

Each grant and each renewal of a lease gets a number that is never used again. A member measures
the time since a lease's latest renewal with its own monotonic clock, and votes in the log when it
has passed. A vote names renewals, so a later renewal voids it.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from dwcp.wire.signing import Count

RENEWALS_PER_VOTE: Final = 1024
Renewal = tuple[Count, Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]]
"""Its number, and the id of its lease."""
Renewals = Annotated[tuple[Renewal, ...], Meta(max_length=RENEWALS_PER_VOTE)]


class LeaseVote(Struct, frozen=True, array_like=True, tag="lease_vote"):
    """A member says which leases have expired by its clock.

    - `sequence` must be higher than in the member's last vote.
    - `first` is the sequence of its first vote since it gave all leases their full time again,
      which was `running_ms` ago. Its earlier votes no longer count.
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
