"""Who made the changes in a key's history, and when. Only those who may audit see this."""

from __future__ import annotations

from msgspec import Struct

from dwcp.wire.audit import Request, TrailChange
from dwcp.wire.operations import HistoryRequest, HistoryResponse
from dwcp_console.keys import HISTORY_MAX
from dwcp_console.users import session_of
from dwcp_gateway.auth.rights import deny
from dwcp_gateway.backend import Backend
from dwcp_runtime.trail import rows_of_key
from dwcp_runtime.trail_wording import owner_text


class Author(Struct, frozen=True, rename="camel"):
    """Who made a change. `user` is the client's claim, and `at_ms` the leader's.

    `owner` had granted the lease whose end deleted the key. An expiry has no `client`.
    """

    client: str
    user: str
    owner: str
    at_ms: int


async def authors_of(backend: Backend, key: bytes) -> dict[int, Author | None]:
    """The author of each revision in a key's history, or None if the trail no longer has it."""
    # The members know only the gateway's client, which users with fewer rights share.
    if not (await session_of(backend)).audit:
        deny()
    _, history = await backend.ask(HistoryRequest(key, HISTORY_MAX), HistoryResponse)
    revisions = [change.kv.mod_revision for change in history.changes]
    if not revisions:
        return {}
    rows = await rows_of_key(backend.client, key, revisions)
    found = {change.revision: _author(request, change) for request, change in rows}
    return {revision: found.get(revision) for revision in revisions}


def _author(request: Request, change: TrailChange) -> Author:
    user = change.user.decode(errors="replace")
    return Author(request.client, user, owner_text(change.owner), request.wall_ms)
