"""Which of the two stores leads.

etcd stores this in the key LEADER, because it takes part in every change of the roles, even if DWCP
has failed. Without the key, etcd leads and has never been changed by the migration.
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
    """The value of the key LEADER. Once the migration is `finished`, etcd no longer follows."""

    leader: Name = "etcd"
    offset: int = 0
    floor: int = 0
    finished: bool = False


@dataclass(eq=False)
class Roles:
    """The stores in their roles, from one change to the next."""

    leader: EtcdApi
    follower: EtcdApi
    revisions: Revisions
    moved: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the roles have changed again. Then these are obsolete."""
    last: int = 0
    """The leader's last revision in this role; 0 if unknown after a failure."""
    next: Roles | None = None
    """The next roles, once these have changed."""
    abandoned: bool = False
    """The leader has failed, and its late answers are ignored."""
