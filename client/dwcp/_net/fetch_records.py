"""Fetches epoch records from a member over HTTPS."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Final

import aiohttp
import msgspec

from dwcp._net.http import Connector, open_session
from dwcp._net.http_body import read_body
from dwcp._session.epoch_follower import ASK_S_MAX
from dwcp.wire.decoders import decoder_of
from dwcp.wire.epochs import CertifiedRecord, Records
from dwcp.wire.records import Member

RECORDS_BYTES_MAX: Final = 4 * 1024 * 1024

_decode_records: Callable[[bytes], Records] = decoder_of(Records)


def http_session() -> aiohttp.ClientSession:
    """An HTTP session for one-off requests.

    Connections and addresses aren't reused: a replaced Pod has a new address under the same name.
    """
    return open_session(Connector(keepalive_timeout=0, use_dns_cache=False))


async def records_of(
    http: aiohttp.ClientSession,
    member: Member,
    after: int,
    trust: aiohttp.Fingerprint | ssl.SSLContext | bool,
) -> tuple[CertifiedRecord, ...]:
    """Fetch a replica's records after epoch `after`, unverified. Empty if that fails."""
    url = f"{member.client.rstrip('/')}/dwcp/v1/epochs?from={after}"
    try:
        async with (
            asyncio.timeout(ASK_S_MAX),
            http.get(url, ssl=trust) as response,
        ):
            return _decode_records(await read_body(response, RECORDS_BYTES_MAX)).records
    except (aiohttp.ClientError, TimeoutError, msgspec.DecodeError):
        return ()
