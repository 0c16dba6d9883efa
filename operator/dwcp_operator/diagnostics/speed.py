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
"""How long to wait for the remaining members after a quorum has answered.

Cancelling their requests at once would close connections that we want to reuse.
"""


@dataclass(frozen=True)
class Speed:
    """One measurement of a cluster's speed.

    `revision` is the store's revision, which grows with every write. `commit_ms` is the commit
    latency, as reported by the leader.
    """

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

    `reachable` translates a member's endpoint into a URL that works from this machine.

    We verify the answers with the public keys in `chain`. If `status` shows a newer epoch, we first
    update `chain`.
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
    # Up to f members may lie, so ignore the f highest revisions and take the next highest. That
    # revision is within the range of the honest members' answers.
    revisions = (report.revision for report in reports.values())
    revision = agreed_highest(revisions, liars(len(record.members), record.trust), 0)
    modes = reports[leader].modes if leader in reports else None
    return Speed(at_s, revision, None if modes is None else modes.commit_ms)
