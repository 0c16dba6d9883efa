"""Network addresses as text, for IPv4 and IPv6."""

from __future__ import annotations

import re
from collections.abc import Callable
from ipaddress import IPv6Address
from typing import Final

_ADDRESS: Final = re.compile(r"(?:\[([^\[\]]+)\]|([^\[\]:]*)):([0-9]{1,5})")


def split_address(text: str) -> tuple[str, int]:
    """The host and port in "HOST:PORT", "[IPV6]:PORT" or ":PORT". Raises ValueError.

    A server without a host listens on all addresses of the IP families that the kernel has.
    """
    if match := _ADDRESS.fullmatch(text):
        host = match[1] or match[2]
        port = int(match[3])
        if port < 65536 and (host or port):  # with ":0", each family would get another port
            return host, port
    raise ValueError(f"{text!r} is not HOST:PORT, such as 127.0.0.1:2379, [::1]:2379 or :2379")


def join_address(host: str, port: int) -> str:
    """A host and port as they are written in a URL: an IPv6 address is in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def source_of(peer: str, own: Callable[[], str]) -> str:
    """What a caller's IP address counts as in limits. `own` returns the address that it called.

    One machine on the internet can use a whole IPv6 /64, which therefore counts as one address.
    Pods share a /64 too, but each has one address. So private addresses, and those in the server's
    own /48, count separately.
    """
    if ":" not in peer:
        return peer
    bits = int(IPv6Address(peer))
    is_global = bits >> 125 == 1  # 2000::/3
    if not is_global or bits >> 80 == int(IPv6Address(own())) >> 80:
        return peer
    return f"{IPv6Address(bits >> 64 << 64)}/64"


def is_same_host(peer: str | None, own: str) -> bool:
    """True if a caller's IP address shows that it runs here. `own` is the one that it called."""
    return peer in (own, "127.0.0.1", "::1")
