"""dwcp.wire.quorum for the operator, where the number of members implies the trust.

A site that has yet to find its cluster knows of no members, so n can be 0.
"""

from __future__ import annotations

from dwcp.wire import quorum as votes
from dwcp_operator.resource.rules import CRASH_TRUST_SIZES


def faulty_max(n: int) -> int:
    """How many of n members may fail: f under Byzantine trust, a minority under Crash trust."""
    return n - quorum(n) if n in CRASH_TRUST_SIZES else votes.faults(max(n, 1))


def quorum(n: int) -> int:
    """Votes such that any two quorums share an honest member."""
    return votes.quorum(max(n, 1), "Crash" if n in CRASH_TRUST_SIZES else "Byzantine")
