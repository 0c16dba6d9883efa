"""Finds broken network links between the members of a cluster, for the operator and the console.

A member that hears nothing from a peer cannot know whether the link is cut or the peer is down. So
a link counts as cut only if the peer is known to be running: either the peer has sent a report
itself, or f+1 members hear it. Here f is the number of members that may lie.

A report from one end of a link is enough. A liar can report only its own links, and it could really
cut those anyway. A cut link therefore never says which end is to blame.
"""

from __future__ import annotations

from collections.abc import Mapping

from dwcp.wire.quorum import agreed_values
from dwcp.wire.status import LinkState

LinkReports = Mapping[str, Mapping[str, LinkState]]
"""The state of each link, by the name of the reporting member and then by the name of its peer."""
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
                ends = tuple(sorted((name, peer)))
                cuts.setdefault(ends, []).append(name)
    return cuts
