"""Large replies of which a client has only the hash, until it releases them.

The client gets the results from another member. If that one fails, it asks here. The store may have
dropped such large results by then, so each connection keeps its own.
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
        """What to send instead of any answer to this request, or None if nothing is withheld."""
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
