"""Fetches a document's conflict history from one member. The answer is not verified."""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import Any, Final
from urllib.parse import quote

import aiohttp

from dwcp import errors
from dwcp._net.ask import as_answered
from dwcp._net.fetch_records import http_session
from dwcp.documents._sync.hooks import Hooks
from dwcp.wire.documents.gossip import sign_read_token
from dwcp.wire.records import Member

TOKEN_MS: Final = 60_000
ANSWER_S: Final = 5.0


async def conflict_report(
    hooks: Hooks, document: str, via: Collection[str] | None
) -> dict[str, Any]:
    """Open conflicts, history and strategy statistics of one document.

    Uses the first member that answers. Raises TimedOut if none does.
    """
    expires_ms = time.time_ns() // 1_000_000 + TOKEN_MS
    token = sign_read_token(hooks.genesis.hash(), document, expires_ms, hooks.signer)

    async def ask(http: aiohttp.ClientSession, peer: Member) -> dict[str, Any] | str:
        """A member's answer, or the reason why it gave none."""
        url = f"{peer.client}/dwcp/v1/docs/conflicts/{quote(document)}"
        try:
            async with http.get(
                url,
                ssl=hooks.trust(peer),
                headers={"Authorization": token.header()},
                timeout=aiohttp.ClientTimeout(total=ANSWER_S),
            ) as answer:
                if answer.status == 200:
                    return dict(await answer.json())
                return f"{peer.name} answers {answer.status}"
        except (aiohttp.ClientError, TimeoutError) as error:
            return f"{peer.name}: {type(error).__name__}"

    reasons = []
    peers = [peer for peer in hooks.checker.peers if via is None or peer.name in via]
    async with http_session() as http, as_answered(ask(http, peer) for peer in peers) as answers:
        for answer in answers:
            report = await answer
            if isinstance(report, dict):
                return report
            reasons.append(report)
    raise errors.TimedOut(f"no member reports its conflicts: {'; '.join(reasons)}")
