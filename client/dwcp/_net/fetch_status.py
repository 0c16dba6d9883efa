"""Fetches a member's signed status report."""

from __future__ import annotations

import base64
import secrets
from collections.abc import Callable
from typing import Final

import aiohttp
import msgspec

from dwcp._net.http_body import read_body
from dwcp.identity import Ed25519Verifier
from dwcp.wire.decoders import json_decoder_of
from dwcp.wire.records import EpochRecord, Member, scope_of
from dwcp.wire.status import StatusView

ASK_S_MAX: Final = 1.0
"""Long enough for a member on another continent, and detects a stopped one within 2 s."""
ANSWER_BYTES_MAX: Final = 1024 * 1024


_decode: Callable[[bytes], StatusView] = json_decoder_of(StatusView)


class NoReportError(Exception):
    """A member sent no valid report."""


async def ask(http: aiohttp.ClientSession, genesis: EpochRecord, member: Member) -> StatusView:
    """Fetch a member's report and verify its signature. Raises NoReportError."""
    # The signature covers the nonce, so that an old report cannot be replayed.
    nonce = secrets.token_bytes(32)
    url = f"{member.client}/dwcp/v1/status?nonce={nonce.hex()}"
    try:
        # TLS is not verified: the signature authenticates the report
        async with http.get(url, ssl=False) as response:
            body = await read_body(response, ANSWER_BYTES_MAX)
            signature = base64.b64decode(response.headers.get("DWCP-Signature", ""))
    except TimeoutError:
        raise NoReportError("no answer in time") from None
    except (aiohttp.ClientError, ValueError) as error:
        refused = isinstance(error, aiohttp.ClientConnectorError)
        raise NoReportError("not reachable" if refused else "its answer was cut short") from None
    message = scope_of(genesis, genesis).signing_bytes("status", nonce + body)
    if not Ed25519Verifier.check(member.identity, message, signature):
        raise NoReportError("starting" if not signature else "its report has a wrong signature")
    try:
        report = _decode(body)
    except msgspec.DecodeError:
        raise NoReportError("its report is malformed") from None
    if report.name != member.name:
        raise NoReportError(f"its report is that of {report.name:.63}")
    return report
