"""Finds free ports for members, below the ephemeral port range."""

from __future__ import annotations

import random
import socket
from collections.abc import Collection
from typing import Final

from dwcp.system import ephemeral_start

LOOPBACK: Final = "127.0.0.1"
PORT_MIN: Final = 20_000


class NoFreePortsError(OSError):
    """Too few ports are free."""


def is_free(port: int) -> bool:
    """True when a server could listen on this loopback port now."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        # As servers do: a port whose old connections are in TIME_WAIT is free for a listener.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((LOOPBACK, port))
        except OSError:
            return False
    return True


def choose(
    count: int, *, taken: Collection[int] = (), draw: random.Random | None = None
) -> tuple[int, ...]:
    """Find `count` free ports, starting at a random one. Raises NoFreePortsError.

    `taken` are ports that are assigned, although nobody may be listening on them yet.
    """
    draw = draw or random.SystemRandom()
    low, high = PORT_MIN, max(PORT_MIN + 1000, min(ephemeral_start(), 65_000))
    start, free = draw.randrange(low, high), []
    for offset in range(high - low):
        port = low + (start - low + offset) % (high - low)
        if port not in taken and is_free(port):
            free.append(port)
        if len(free) == count:
            return tuple(free)
    raise NoFreePortsError(
        f"{count} free ports are needed between {low} and {high}: stop something"
    )
