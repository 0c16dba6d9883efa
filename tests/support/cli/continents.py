"""Sites on the hosts of a simulated internet."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from support.cli.internet import Internet
from support.cli.sites import NAMES, Site, local_sites

ONE_WAY_MS = (  # paris, ohio, tokyo, perth
    (0, 46, 110, 105),
    (46, 0, 66, 118),
    (110, 66, 0, 60),
    (105, 118, 60, 0),
)


@contextmanager
def sites_on(network: Internet, root: Path, names: Sequence[str] = NAMES) -> Iterator[list[Site]]:
    """One site on each host. They have their keys, but no policy yet."""
    with local_sites(root) as created:
        for name, host in zip(names, network.hosts, strict=True):
            site = created.add(name, f"{host.ip}:7000")
            site.command = [*host.enter, *site.command]
        yield created.all
