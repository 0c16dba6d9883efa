"""Asks the members of a cluster for the figures that `dwcp top` shows."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import aiohttp
import msgspec

from dwcp._net.ask import as_answered
from dwcp._net.fetch_records import http_session
from dwcp._net.fetch_status import ANSWER_BYTES_MAX
from dwcp._net.http_body import read_body
from dwcp.wire.decoders import json_decoder_of
from dwcp.wire.status import StatusView
from dwcp_operator.plan.quorum import faulty_max, quorum

ANSWER_S_MAX: Final = 3.0
"""A forwarded port and TLS take several round trips to Kubernetes."""
_decode: Callable[[bytes], StatusView] = json_decoder_of(StatusView)


@dataclass(frozen=True)
class Speed:
    """The store's revision, which counts writes, and the commit time that the leader reports."""

    at_s: float
    revision: int
    commit_ms: float | None


async def ask_speed(status: dict[str, Any], reachable: Callable[[str], str]) -> Speed | None:
    """Ask the members for their figures; None without a leader, or if no quorum answers.

    `reachable` gives the URL at which this machine reaches a member's endpoint.
    """
    members, leader = status["members"], status.get("leader")
    if leader is None:
        return None
    reports: dict[str, StatusView] = {}
    speed = None

    async def ask(http: aiohttp.ClientSession, member: dict[str, Any]) -> None:
        url = f"{reachable(member['endpoint'])}/dwcp/v1/status"
        # these figures are only displayed: commands that rely on answers verify signatures
        with suppress(OSError, ValueError, aiohttp.ClientError, msgspec.DecodeError):
            async with asyncio.timeout(ANSWER_S_MAX), http.get(url, ssl=False) as response:
                reports[member["name"]] = _decode(await read_body(response, ANSWER_BYTES_MAX))

    async with http_session() as http, as_answered(ask(http, m) for m in members) as answers:
        for answer in answers:
            await answer
            if len(reports) >= quorum(len(members)):
                # Without the f highest, this lies between the revisions of two honest members.
                revisions = sorted((one.revision for one in reports.values()), reverse=True)
                modes = reports[leader].modes if leader in reports else None
                commit_ms = None if modes is None else modes.commit_ms
                speed = Speed(time.monotonic(), revisions[faulty_max(len(members))], commit_ms)
                if leader in reports:
                    break
    return speed
