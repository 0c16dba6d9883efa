"""Asks the leader of a cluster for the figures that `dwcp top` shows."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import aiohttp
import msgspec

from dwcp._net.fetch_records import http_session
from dwcp._net.fetch_status import ANSWER_BYTES_MAX
from dwcp._net.http_body import read_body
from dwcp.wire.decoders import json_decoder_of
from dwcp.wire.status import StatusView

ANSWER_S_MAX: Final = 3.0
"""A forwarded port and TLS take several round trips to Kubernetes."""


@dataclass(frozen=True)
class Speed:
    """The leader's figures: the store revision, which counts writes, and the commit time."""

    at_s: float
    revision: int
    commit_ms: float | None


async def ask_speed(status: dict[str, Any], reachable: Callable[[str], str]) -> Speed | None:
    """Ask the leader for its figures; None if it doesn't answer.

    `reachable` gives the URL at which this machine reaches a member's endpoint.
    """
    leader = next((m for m in status["members"] if m["name"] == status.get("leader")), None)
    if leader is None:
        return None
    url = f"{reachable(leader['endpoint'])}/dwcp/v1/status"
    try:
        # these figures are only displayed: commands that rely on answers verify signatures
        async with (
            http_session() as http,
            asyncio.timeout(ANSWER_S_MAX),
            http.get(url, ssl=False) as response,
        ):
            report = json_decoder_of(StatusView)(await read_body(response, ANSWER_BYTES_MAX))
    except (OSError, ValueError, aiohttp.ClientError, msgspec.DecodeError):
        return None
    commit_ms = None if report.modes is None else report.modes.commit_ms
    return Speed(time.monotonic(), report.revision, commit_ms)
