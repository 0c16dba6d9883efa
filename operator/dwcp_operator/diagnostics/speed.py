"""Asks the leader of a cluster for the figures that `dwcp top` shows."""

from __future__ import annotations

import ssl
import time
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from http.client import HTTPException
from typing import Any, Final

import msgspec

from dwcp.wire.decoders import json_decoder_of
from dwcp.wire.status import StatusView

ANSWER_S_MAX: Final = 1.0


@dataclass(frozen=True)
class Speed:
    """The leader's figures: the store revision, which counts writes, and the commit time."""

    at_s: float
    revision: int
    commit_ms: float | None


def ask_speed(status: dict[str, Any], reachable: Callable[[str], str]) -> Speed | None:
    """Ask the leader for its figures; None if it doesn't answer.

    `reachable` gives the URL at which this machine reaches a member's endpoint.
    """
    leader = next((m for m in status["members"] if m["name"] == status.get("primary")), None)
    if leader is None:
        return None
    # these figures are only displayed: commands that rely on answers verify signatures
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    url = f"{reachable(leader['endpoint'])}/dwcp/v1/status"
    # The environment may name a proxy for Kubernetes, which cannot reach this machine's ports.
    direct = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    try:
        with urllib.request.build_opener(*direct).open(url, timeout=ANSWER_S_MAX) as answer:
            report = json_decoder_of(StatusView)(answer.read())
    except (OSError, ValueError, HTTPException, msgspec.DecodeError):
        return None
    commit_ms = None if report.modes is None else report.modes.commit_ms
    return Speed(time.monotonic(), report.revision, commit_ms)
