"""Asks the members of a cluster for the figures that `dwcp top` shows."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import aiohttp

from dwcp.net.deltas import RecentAnswers
from dwcp.net.member_client import MemberClient, ask_statuses, follow_chain, is_quorum
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.quorum import agreed_highest, liars
from dwcp.wire.status import StatusView

PATIENCE_S: Final = 0.5
"""How long to wait for the rest after a quorum has answered. Giving up closes their connections."""


@dataclass(frozen=True)
class Speed:
    """The store's revision, which counts writes, and the commit time that the leader reports."""

    at_s: float
    revision: int
    commit_ms: float | None


async def ask_speed(
    http: aiohttp.ClientSession,
    chain: RecordChain,
    status: dict[str, Any],
    reachable: Callable[[str], str],
    recent: RecentAnswers | None = None,
) -> Speed | None:
    """Ask the members for their figures; None if no quorum answers.

    `reachable` gives the URL at which this machine reaches a member's endpoint. `chain` has the
    records with the members' keys, and gets the newer ones that `status` calls for.
    """
    leader = status["leader"]
    members = (member for member in status["members"] if member.get("endpoint"))

    def is_enough(reports: dict[str, StatusView]) -> bool:
        return leader in reports and is_quorum(chain.current, reports)

    clients = [
        MemberClient(http, member["name"], reachable(member["endpoint"]), recent=recent)
        for member in members
    ]
    if (status.get("epoch") or 0) > chain.current.epoch:
        await follow_chain(chain, lambda _: clients)
    at_s = time.monotonic()
    record = chain.current
    reports, _ = await ask_statuses(chain, clients, is_enough=is_enough, patience_s=PATIENCE_S)
    if not is_quorum(record, reports):
        return None
    # Skip as many of the highest revisions as members may lie. The result is between honest ones.
    revisions = (report.revision for report in reports.values())
    revision = agreed_highest(revisions, liars(len(record.members), record.trust), 0)
    modes = reports[leader].modes if leader in reports else None
    return Speed(at_s, revision, None if modes is None else modes.commit_ms)
