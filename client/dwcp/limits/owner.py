"""Whose share a piece of work uses."""

from __future__ import annotations

from typing import Literal, NamedTuple


class Owner(NamedTuple):
    """A party with its own turn in queues and its own allowance.

    Nobody may multiply a share by creating names. So a site owns the work of all its clients, and a
    client that of all its sessions. A gateway is one client, and divides its share among its users.
    A caller that has proved nothing is known only by its address.
    """

    kind: Literal["site", "client", "user", "member", "address"]
    name: str

    def __str__(self) -> str:
        return f"{self.kind}/{self.name}"
