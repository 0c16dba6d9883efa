"""A client's connections for documents. They are separate from its connections for keys."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from dwcp.connections.connection import Connection
from dwcp.documents._sync.hooks import Hooks
from dwcp_protocol.messages.documents.gossip import ReplicaGossip, decode_replica_gossip
from dwcp_protocol.messages.records import Member

PATH: Final = "/dwcp/v1/docs/connect"


class MemberConnections:
    """Connects to the members named in `via`, or to all members if `via` is None.

    Iterating gives their numbers. The callbacks are those of `Connection`.
    """

    def __init__(
        self,
        hooks: Hooks,
        via: frozenset[str] | None,
        *,
        on_change: Callable[[int, bool], None],
        on_message: Callable[[int, ReplicaGossip], None],
        until_ready: Callable[[], Awaitable[None]],
    ) -> None:
        self.via = via
        self._hooks = hooks
        self._on_change = on_change
        self._on_message = on_message
        self._until_ready = until_ready
        self._connections: dict[int, Connection[ReplicaGossip]] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._frames: dict[int, list[bytes]] = {}

    def __iter__(self) -> Iterator[int]:
        return iter(self._connections)

    @property
    def chosen_count(self) -> int:
        """How many of the current members we try to reach."""
        return len(self._hooks.checker.counted(self._connections))

    def connected(self) -> list[int]:
        """The members that are connected."""
        connections = self._hooks.checker.counted(self._connections)
        return [member for member, connection in connections.items() if connection.up]

    def round_trip_ms(self, member: int) -> float:
        """The estimated round trip to a member."""
        return self._connections[member].round_trip_ms

    def update(self) -> None:
        """Connect to the members of the newest epoch, and leave the former ones."""
        checker = self._hooks.checker
        for former in self._connections.keys() - checker.members:
            self._disconnect(former)
        for member in checker.current:
            peer = checker.peers[member]
            if member in self._connections:
                self._connections[member].url = peer.client
            elif self.via is None or peer.name in self.via:
                self._connect(member, peer)

    def disconnect_all(self) -> None:
        """Close all connections. The next `update` opens new ones."""
        for member in list(self._connections):
            self._disconnect(member)

    def stop(self) -> None:
        """End all connections for good."""
        for task in self._tasks.values():
            task.cancel()

    def send(self, member: int, frame: bytes) -> None:
        """Send a frame in the loop's next turn, together with those of other documents."""
        if member in self._connections:
            if not self._frames:
                asyncio.get_running_loop().call_soon(self._write_frames)
            self._frames.setdefault(member, []).append(frame)

    def _write_frames(self) -> None:
        for member, frames in self._frames.items():
            if member in self._connections:
                self._connections[member].send(*frames)
        self._frames.clear()

    def _connect(self, member: int, peer: Member) -> None:
        connection = Connection(
            member=member,
            identity=peer.identity,
            url=peer.client,
            certificate=peer.certificate,
            authority=self._hooks.authority,
            answer=self._hooks.answer,
            on_change=self._changed,
            on_message=self._on_message,
            path=PATH,
            decode=decode_replica_gossip,
            until_ready=self._until_ready,
        )
        self._tasks[member] = self._hooks.start(connection.run(), f"dwcp-documents-{member}")
        self._connections[member] = connection

    def _disconnect(self, member: int) -> None:
        self._tasks.pop(member).cancel()
        self._connections.pop(member).mark_closed("closed by this client")

    def _changed(self, member: int, up: bool) -> None:
        self._frames.pop(member, None)  # they were meant for the previous connection
        self._on_change(member, up)
