"""Quorum sizes from the number of members alone. See dwcp.wire.quorum."""

from __future__ import annotations

from typing import Final

from dwcp.wire import quorum as votes

TRUSTING: Final = frozenset((1, 3, 5))
"""The possible sizes with spec.trust Crash. All other clusters have 3f+1 members."""


def faulty_max(n: int) -> int:
    """How many of n members may fail: f under Byzantine trust, a minority under Crash trust."""
    return (n - 1) // 2 if n in TRUSTING else votes.faults(n)


def quorum(n: int) -> int:
    """Votes such that any two quorums share an honest member."""
    return votes.quorum(n, "Crash" if n in TRUSTING else "Byzantine")
