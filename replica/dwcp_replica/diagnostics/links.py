"""The round trips that members have measured, and the commit times that follow from them.

Each member reports its own links, signed with its key. The mode does not depend on these reports,
only on the median of the reports in the log.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from dwcp.net.http import open_session
from dwcp.net.member_client import ask_statuses, clients_of
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.quorum import agreed_values, faults
from dwcp.wire.records import EpochRecord, Protocol
from dwcp.wire.status import NetworkView, PeerView, StatusView
from dwcp_replica.consensus.modes.predict import Costs, fitted_costs, ranking, work_per_round

MEASURED_MS_MAX: Final = 3_600_000
"""Predictions ignore longer times, and negative ones. A liar can report any number."""


async def fetch_reports(chain: RecordChain) -> dict[str, StatusView]:
    """The verified status of each current member that answers, by name."""
    async with open_session() as http:
        reports, _ = await ask_statuses(chain, clients_of(http, chain.current.members))
    return reports


def links_tree(record: EpochRecord, reports: dict[str, StatusView]) -> dict[str, Any]:
    """The links, the decided mode and the predictions, in machine-readable form."""
    return {
        "links": {
            name: {peer.name: msgspec.to_builtins(_numbers(peer)) for peer in status.peers}
            for name, status in reports.items()
        },
        "modes": {name: msgspec.to_builtins(status.modes) for name, status in reports.items()},
        "predictions": predictions(record, reports),
    }


def delays_ms(record: EpochRecord, reports: dict[str, StatusView]) -> list[list[float]] | None:
    """Half of each round trip, by member number. None if neither end has measured some link."""
    names = [member.name for member in record.members]
    rtt_us: dict[tuple[str, str], float] = {
        (name, peer.name): peer.rtt_us
        for name, status in reports.items()
        for peer in status.peers
        if peer.rtt_us is not None and 0 <= peer.rtt_us <= MEASURED_MS_MAX * 1000
    }
    matrix = []
    for one in names:
        row = []
        for other in names:
            either = rtt_us.get((one, other), rtt_us.get((other, one)))
            if one != other and either is None:
                return None
            row.append(0.0 if either is None or one == other else either / 2000)
        matrix.append(row)
    return matrix


def predictions(record: EpochRecord, reports: dict[str, StatusView]) -> list[dict[str, Any]]:
    """Predict the commit time for every protocol and leader, the fastest first.

    The leader measures how long its commits take. Subtracting the network delay leaves the time
    that members need for a round. It grows with each protocol's work in a round.
    """
    matrix = delays_ms(record, reports)
    if matrix is None:
        return []
    names = [member.name for member in record.members]
    unit_ms = 0.0
    current = None
    measured_ms = None
    # Any member can call itself the leader.
    leaders = agreed_values((status.primary for status in reports.values()), faults(len(names)))
    for status in reports.values():
        leads = status.name == status.primary and status.name in leaders
        commit_ms = status.modes.commit_ms if status.modes else None
        if leads and commit_ms is not None and 0 <= commit_ms <= MEASURED_MS_MAX:
            current = (status.protocol, status.name)
            measured_ms = commit_ms
            leader = names.index(status.name)
            costs = fitted_costs(status.protocol, leader, matrix, record.trust, measured_ms)
            unit_ms = costs.handle_ms / work_per_round(status.protocol, len(names))
    protocols: tuple[Protocol, ...] = ("raft",) if record.trust == "Crash" else ("pbft", "raft")
    costs_of = {p: Costs(handle_ms=unit_ms * work_per_round(p, len(names))) for p in protocols}
    return [
        {
            "protocol": protocol,
            "leader": names[one.leader],
            "predicted_ms": round(one.leader_ms, 3),
            "measured_ms": measured_ms if (protocol, names[one.leader]) == current else None,
        }
        for protocol in protocols
        for one in sorted(
            ranking(protocol, matrix, trust=record.trust, costs=costs_of[protocol]),
            key=lambda one: one.leader_ms,
        )
    ]


def _numbers(peer: PeerView) -> NetworkView:
    return NetworkView(peer.rtt_us, peer.jitter_us, peer.loss, peer.rate_bps)
