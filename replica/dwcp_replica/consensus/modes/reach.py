"""Combines measured links into the network with which a replica reaches a quorum.

A single link is not a safe measure: each link has two ends, so f liars could distort f * n links.
Instead, each replica reports one value per quantity, that of the link that completes a quorum
around it. The cluster uses the median of these reports. At least q of n replicas must report, and q
> 2f, so the median always lies between the reports of two honest replicas.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields

from dwcp.wire.quorum import quorum


@dataclass(frozen=True, slots=True)
class Link:
    """The measured values of a link, in one direction. Unknown values are None.

    `rtt_us` and `jitter_us` are in microseconds, `loss` is the share of lost segments (0
    to 1), and `rate_bps` is in bits per second.
    """

    rtt_us: int | None = None
    jitter_us: int | None = None
    loss: float | None = None
    rate_bps: int | None = None


@dataclass(frozen=True, slots=True)
class Reach:
    """The network with which a replica reaches a quorum. The fields are those of Link."""

    rtt_us: int | None = None
    jitter_us: int | None = None
    loss: float | None = None
    rate_bps: int | None = None


HIGHER_IS_BETTER = frozenset({"rate_bps"})


def reach(links: Sequence[Link], n: int, trust: str = "Byzantine") -> Reach:
    """The values of the link that completes a quorum. `links` lead to the n-1 other replicas.

    A value is unknown (None) if it was measured for fewer links than a quorum needs.
    """
    others = quorum(n, trust) - 1
    values: dict[str, int | float | None] = {}
    for field in fields(Link):
        known = [value for link in links if (value := getattr(link, field.name)) is not None]
        known.sort(reverse=field.name in HIGHER_IS_BETTER)
        enough = 0 < others <= len(known)
        # The protocols wait for a quorum and not for everybody, so slower links do not matter. A
        # liar that delays its answers only takes itself out of that quorum.
        values[field.name] = known[others - 1] if enough else None
    return Reach(**values)  # type: ignore[arg-type]  # names and types are those of Link


def median(reports: Sequence[Reach], n: int, trust: str = "Byzantine") -> Reach:
    """The network of the cluster: the median of each value over all reports.

    A value is unknown (None) if fewer than a quorum of replicas report it, because f of them may
    lie.
    """
    needed = quorum(n, trust)
    values: dict[str, int | float | None] = {}
    for field in fields(Reach):
        known = sorted(v for report in reports if (v := getattr(report, field.name)) is not None)
        # With fewer reports, liars could be half of them, and choose the median and with it the
        # protocol.
        values[field.name] = known[(len(known) - 1) // 2] if len(known) >= needed else None
    return Reach(**values)  # type: ignore[arg-type]  # names and types are those of Reach
