"""Tracks from which peers this replica has received all documents since it started.

Documents are not in the log, so a learner that has executed the log may still lack them. If all
members were replaced then, the documents would be lost. This replica has caught up with a peer once
it has had each of the peer's documents in a version that the peer has named since.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from dwcp.crdt.replication.exchanges import Link
from dwcp.wire.documents.operations import SyncMessage
from dwcp.wire.signing import ZERO_HASH
from dwcp_replica.documents.gossip import Gossip
from dwcp_runtime.wire.gossip import PARTS, Digests, Versions

ASK_MS: Final = 1_000


@dataclass(slots=True)
class _Peer:
    """`open` has the first name of each part that is not done. `heads` are the peer's versions."""

    open: dict[int, str] = field(default_factory=lambda: dict.fromkeys(range(PARTS), ""))
    heads: dict[str, tuple[bytes, ...]] = field(default_factory=dict)


class DocumentCatchUp:
    """`done` are the peers whose documents are all here. Any thread may read it."""

    def __init__(self, gossip: Gossip) -> None:
        self._gossip = gossip
        self._peers: dict[Link, _Peer] = {}
        self._ask_at_ms = 0
        self.done: frozenset[Link] = frozenset()

    def note(self, link: Link, message: Digests | Versions | SyncMessage) -> None:
        """Learn from a peer's message, after gossip has processed it."""
        if link in self.done:
            return
        peer = self._peers.setdefault(link, _Peer())
        match message:
            case Digests(theirs):
                for part, ours in enumerate(self._gossip.parts.digests()):
                    if ours == theirs[part]:
                        peer.open.pop(part, None)
            case Versions():
                self._compare(peer, message)
            case SyncMessage(name, summary) if summary and name in self._gossip.store:
                peer.heads.setdefault(name, summary.heads)
        if not peer.open:
            del self._peers[link]
            self.done |= {link}

    def _compare(self, peer: _Peer, message: Versions) -> None:
        first = peer.open.get(message.part)
        if first is None or message.low > first:
            return
        behind = []
        for version in message.versions:
            name = version.document
            if name < first or self._gossip.parts.state(name) == version.state:
                continue
            # A document that is edited all the time is never equal, but its earlier heads arrive.
            heads = peer.heads.pop(name, ())
            graph = self._gossip.store.find(name).graph
            if not heads or not all(head in graph for head in heads):
                behind.append(name)
        if behind or message.high:
            peer.open[message.part] = max(first, min(behind, default=message.high))
        else:
            del peer.open[message.part]

    def tick(self, now_ms: int) -> None:
        """Ask for the versions of the parts that are not done."""
        if now_ms < self._ask_at_ms:
            return
        self._ask_at_ms = now_ms + ASK_MS
        for link in set(self._gossip.members()) - self.done:
            parts = self._peers.setdefault(link, _Peer()).open
            # A peer answers only for digests that differ from its own.
            ours = enumerate(self._gossip.parts.digests())
            digests = tuple(ZERO_HASH if part in parts else digest for part, digest in ours)
            self._gossip.send_control(link, Digests(digests))
