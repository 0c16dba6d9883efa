"""Keeps the large replies for which a client was sent only the hash.

A client compares the replies of several members, but needs the results only once. One member sends
them, and the others send a hash. The client then sends each of those a `ReleaseReply`, which says
either "forget the reply" or, if the first member has failed, "send it".

The store may have dropped such large results by then, so each connection (connect.py) keeps them.
"""

from __future__ import annotations

from typing import Final

from dwcp.wire.constants import MAX_FRAME_BYTES
from dwcp.wire.envelope import ReleaseReply, Reply, ReplyHash

WITHHELD_BYTES_MAX: Final = MAX_FRAME_BYTES
"""The limit for the results that wait for a ReleaseReply. Further replies are sent whole."""


class WithheldReplies:
    """The withheld replies of one connection, by request."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._replies: dict[bytes, tuple[ReplyHash, bytes]] = {}

    def hash_for(self, request: bytes) -> ReplyHash | None:
        """The hash of the withheld reply to this request, or None if there is no such reply."""
        if request not in self._replies:
            return None
        hashed, _ = self._replies[request]
        return hashed

    def keep(self, reply: Reply) -> None:
        """Withhold a reply, if there is room."""
        size_bytes = self.size_bytes + len(reply.results)
        if reply.request not in self._replies and size_bytes <= WITHHELD_BYTES_MAX:
            self._replies[reply.request] = (ReplyHash.of(reply), reply.results)
            self.size_bytes = size_bytes

    def release(self, release: ReleaseReply) -> Reply | None:
        """Forget a reply. Returns it if the client wants it."""
        if release.request not in self._replies:
            return None
        hashed, results = self._replies.pop(release.request)
        self.size_bytes -= len(results)
        return hashed.with_results(results) if release.is_wanted else None
