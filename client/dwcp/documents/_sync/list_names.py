"""Lists documents. A name counts if f+1 members sign it, so a liar cannot add one.

It can hide one only while an honest member lags behind, and another answers too late.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final

import aiohttp
import msgspec

from dwcp import errors
from dwcp._net.ask import as_answered
from dwcp._net.http import http_session
from dwcp._net.member_client import MemberClient, MemberError
from dwcp.documents._sync.hooks import Hooks
from dwcp.results import DocumentList
from dwcp.wire.codes import Code
from dwcp.wire.decoders import canonical_decoder_of
from dwcp.wire.documents.gossip import sign_read_token
from dwcp.wire.documents.listing import NAMES_MAX, ListQuery, NamesPage
from dwcp.wire.quorum import agreed_values
from dwcp.wire.records import Member

TOKEN_MS: Final = 300_000
ROUND_S_MIN: Final = 10.0
"""Members are asked again after this time, or after half of a longer call's timeout."""
PATIENCE_S: Final = 1.0
"""If the answers differ, but are enough, the remaining members get this long."""
RETRY_S: Final = 0.25
_REFUSES: Final = "refuses this client"

Names = tuple[str, ...]
_decode_page: Callable[[bytes], NamesPage] = canonical_decoder_of(NamesPage)


def merge(pages: Sequence[Names], limit: int, f: int, quorum: int) -> DocumentList | None:
    """The names that f+1 pages contain, or None if more pages are needed.

    Each page is a result of `ListQuery.select`.
    """
    if len(pages) < quorum:
        # Documents work without a quorum. One of f+1 equal pages is an honest member's.
        equal = agreed_values(pages, f)
        if not equal:
            return None
        pages = [max(equal, key=len)] * (f + 1)
    # A full page says nothing about later names. The f lowest ends are ignored, or a liar could
    # fill its page with invented names, and the listing would never advance.
    ends = sorted(page[limit - 1] for page in pages if len(page) > limit)
    end = ends[f] if len(ends) > f else None
    agreed = agreed_values((name for page in pages for name in page), f)
    names = sorted(name for name in agreed if end is None or name <= end)
    if len(names) > limit:
        end = names[limit - 1]
    return DocumentList(tuple(names[:limit]), more=end is not None, after=end or "")


async def list_names(
    hooks: Hooks, via: Collection[str] | None, prefix: str, after: str, limit: int, timeout_ms: int
) -> DocumentList:
    """See Client.list_documents."""
    fields = {"prefix": prefix, "after": after, "limit": limit, "nonce": secrets.token_bytes(32)}
    try:
        query = msgspec.convert(fields, ListQuery)
        msgspec.msgpack.encode(query)
    except (msgspec.ValidationError, UnicodeError):
        limits = f"1 to {NAMES_MAX} names, and prefix and after are UTF-8 of up to 256 characters"
        raise errors.Refused(Code.INVALID_ARGUMENT, f"a page has {limits}") from None
    problems: dict[str, str] = {}
    round_s = max(ROUND_S_MIN, timeout_ms / 2000)
    async with http_session() as http:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1000):
                while True:
                    if listed := await _round(http, hooks, via, query, problems, round_s):
                        return listed
                    await asyncio.sleep(RETRY_S)
    reasons = "".join(f"; {name} {problem}" for name, problem in sorted(problems.items()))
    raise errors.TimedOut(
        f"too few members listed the documents within {timeout_ms / 1000:g} s{reasons}"
    )


async def _round(
    http: aiohttp.ClientSession,
    hooks: Hooks,
    via: Collection[str] | None,
    query: ListQuery,
    problems: dict[str, str],
    round_s: float,
) -> DocumentList | None:
    """Ask each member once. Notes in `problems` who gave no valid page."""
    record, f, quorum = hooks.checker.records.current, hooks.checker.f, hooks.checker.quorum
    members = [member for member in record.members if via is None or member.name in via]
    problems.clear()
    problems |= {member.name: "does not answer" for member in members}
    pages: list[Names] = []
    listed = None

    async def ask(member: Member) -> None:
        page = await _page_of(http, hooks, member, query)
        if isinstance(page, str):
            problems[member.name] = page
        elif page.epoch > record.epoch:  # the members may have changed
            hooks.heard_of(page.epoch)
            problems[member.name] = "is in a later epoch"
        else:
            del problems[member.name]
            pages.append(page.names)

    with suppress(TimeoutError):
        async with asyncio.timeout(round_s) as limit, as_answered(map(ask, members)) as asked:
            for answer in asked:
                await answer
                if listed := merge(pages, query.limit, f, quorum):
                    if max(Counter(pages).values()) >= quorum:
                        break
                    limit.reschedule(asyncio.get_running_loop().time() + PATIENCE_S)
    if listed is None and list(problems.values()).count(_REFUSES) >= quorum:
        why = "its key was revoked, or this machine's clock is wrong"
        raise errors.Refused(Code.PERMISSION_DENIED, f"the members refuse this client: {why}")
    return listed


async def _page_of(
    http: aiohttp.ClientSession, hooks: Hooks, member: Member, query: ListQuery
) -> NamesPage | str:
    """A member's verified page, or the reason why it gave none."""
    genesis, expires_ms = hooks.genesis.hash(), time.time_ns() // 1_000_000 + TOKEN_MS
    headers = {"Authorization": sign_read_token(genesis, "", expires_ms, hooks.signer).header()}
    client, asked = MemberClient.of(http, member, hooks.trust), msgspec.msgpack.encode(query)
    try:
        page = await client.fetch("/dwcp/v1/docs/list", _decode_page, asked, headers=headers)
    except MemberError as error:
        return _REFUSES if error.status == 401 else f"sends no list ({error.reason or error})"
    signed = page.signing_bytes(genesis, hooks.signer.public_key, query)
    # A name that one page repeats would count twice.
    is_sound = query.select(page.names) == page.names
    if not is_sound or not hooks.verifier.verify(member.identity, signed, page.sig):
        return "sends an invalid list"
    return page
