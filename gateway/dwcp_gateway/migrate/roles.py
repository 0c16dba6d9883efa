"""Records which store of a migration executes writes (the leader), and which holds a copy.

The record is kept in etcd, under the key LEADER, because a roll-back must work even if DWCP has
failed. If the key is missing, etcd leads, and the roles have never changed.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Final, Literal

import msgspec

from dwcp_gateway.migrate.revisions import Revisions
from dwcp_gateway.migrate.stores import OWN_KEYS, EtcdApi

LEADER: Final = OWN_KEYS + b"leader"
Name = Literal["etcd", "DWCP"]


class LeaderRecord(msgspec.Struct, frozen=True):
    """The value of the key LEADER.

    `offset` and `floor` translate the leader's revisions for clients (see `Revisions`). Once the
    migration is `finished`, writes are no longer copied to etcd.
    """

    leader: Name = "etcd"
    offset: int = 0
    floor: int = 0
    finished: bool = False


@dataclass(eq=False)
class Roles:
    """The current leader and follower. Each change of the roles creates a new object."""

    leader: EtcdApi
    follower: EtcdApi
    revisions: Revisions
    moved: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the roles have changed, and `next` has replaced this object."""
    last: int = 0
    """The leader's last revision in this role; 0 if unknown after a failure."""
    next: Roles | None = None
    """The next roles, once these have changed."""
    abandoned: bool = False
    """The leader has failed, and its late answers are ignored."""
