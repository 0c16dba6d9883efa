"""The text of a timeout error: how far the request has come, and which members are missing."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from dwcp._session.outcomes import TicketProgress
from dwcp.net.connection import Connection, Incoming
from dwcp.wire.records import Member


def describe_timeout(
    names: Sequence[Member],
    progress: TicketProgress,
    connections: Iterable[Connection[Incoming]],
    deadline_ms: int,
) -> str:
    """Describe a request's progress, with the names of the members."""
    parts = [f"no answer within {deadline_ms / 1000:g} s"]
    if progress.sent:
        parts.append(f"{progress.matching} of the {progress.needed} matching replies needed")
    for word, members in (
        ("answered", progress.heard),
        ("busy", progress.busy),
        ("rejected by", progress.rejected),
    ):
        if members:
            parts.append(f"{word}: {', '.join(names[m].name for m in sorted(members))}")
    down = [f"{names[c.member].name} ({c.problem})" for c in connections if not c.up]
    if down:
        parts.append(f"not connected: {', '.join(down)}")
    return "; ".join(parts)
