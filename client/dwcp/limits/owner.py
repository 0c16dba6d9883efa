"""Identifies who is charged for a piece of work, so that queues and rate limits can be fair."""

from __future__ import annotations

from typing import Literal, NamedTuple


class Owner(NamedTuple):
    """A party with its own turn in queues and its own allowance.

    Nobody may get a larger share by creating more names. So all sessions of a client count as that
    client, and all clients of a site (an organization in a shared cluster) count as that site.
    A gateway is one client, and divides its share among its users. A caller that has not
    authenticated is identified by its address.
    """

    kind: Literal["site", "client", "user", "member", "address"]
    name: str

    def __str__(self) -> str:
        return f"{self.kind}/{self.name}"
