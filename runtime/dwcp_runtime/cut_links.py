"""Tells a cut link from a member that is down, for the operator and the console.

To the member at one end, both look the same: it hears nothing. So a link counts as cut only if the
other end is known to run. Either it has reported itself, or f+1 members hear it.

One end's word is enough. A liar can name only its own links, and could just as well really cut
them. A cut link therefore never says which end is to blame.
"""

from __future__ import annotations

from collections.abc import Mapping

from dwcp.wire.quorum import agreed_values
from dwcp.wire.status import LinkState

LinkReports = Mapping[str, Mapping[str, LinkState]]
"""What each member that answers says about its links."""
Ends = tuple[str, ...]
"""The two members of a link, in alphabetical order."""


def heard_members(reports: LinkReports, f: int) -> frozenset[str]:
    """The members that more than f members hear."""
    claims = (peer for links in reports.values() for peer in links if links[peer] == "up")
    return frozenset(agreed_values(claims, f))


def cut_links(reports: LinkReports, f: int) -> dict[Ends, list[str]]:
    """The links that are down although both ends run, each with the ends that report it."""
    running = set(heard_members(reports, f) - reports.keys())
    # A member that reports no links is silent for a reason of its own, such as its disk.
    running.update(name for name, links in reports.items() if links)
    cuts: dict[Ends, list[str]] = {}
    for name, links in sorted(reports.items()):
        for peer in sorted(running - {name}):
            if links.get(peer) == "down":
                cuts.setdefault(tuple(sorted((name, peer))), []).append(name)
    return cuts
