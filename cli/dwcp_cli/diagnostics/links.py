"""`dwcp links`: the round trips between members, and the commit times that follow from them."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import click

from dwcp.wire.records import EpochRecord
from dwcp.wire.status import PeerView, StatusView
from dwcp_cli.common.exit_codes import EXIT_NO_ANSWER, exit_on_admin_errors, fail
from dwcp_cli.common.options import data_option
from dwcp_cli.common.output import RESULT, show, table, warn
from dwcp_cli.common.subcommands import WithSubcommands
from dwcp_cli.diagnostics.predict import predict


@click.group(cls=WithSubcommands, commands=[predict])
@data_option()
@RESULT
def links(data_dir: Path) -> None:
    """Show the measured links, the mode, and the predicted commit time for each leader.

    Round trips are in milliseconds, from the row's member to the column's. "-" means unknown.
    """
    from dwcp_operator.admin.directory import load_genesis
    from dwcp_operator.admin.epochs import newest_chain
    from dwcp_replica.diagnostics.links import fetch_reports, links_tree

    with exit_on_admin_errors():
        chain = asyncio.run(newest_chain(load_genesis(data_dir).record, data_dir, warn))
    reports = asyncio.run(fetch_reports(chain))
    if not reports:
        fail(EXIT_NO_ANSWER, "no member answers: check `dwcp status`")
    tree = links_tree(chain.current, reports)
    lines = (
        _matrix(chain.current, reports),
        "",
        *_mode(reports),
        "",
        _predictions(tree["predictions"]),
    )
    show(tree, "\n".join(lines))


def _matrix(record: EpochRecord, reports: dict[str, StatusView]) -> str:
    names = [member.name for member in record.members]
    peers = {(name, peer.name): peer for name, status in reports.items() for peer in status.peers}
    rows = [[name, *(_cell(peers.get((name, other))) for other in names)] for name in names]
    return table(None, [["", *names], *rows], right_from=1)


def _cell(peer: PeerView | None) -> str:
    if peer is None or peer.rtt_us is None:
        return "-"
    rate = "" if peer.rate_bps is None else f" {peer.rate_bps / 1e9:.1f}G"
    return f"{peer.rtt_us / 1000:.2f}{rate}"


def _mode(reports: dict[str, StatusView]) -> list[str]:
    lines = []
    for name, status in sorted(reports.items()):
        modes = status.modes
        if modes is None:
            continue
        extra = "" if modes.forced is None else f", held at {modes.forced}"
        extra += "" if modes.asked is None else f", the network asks for {modes.asked}"
        rtt_us = modes.network.rtt_us
        median = "unknown" if rtt_us is None else f"{rtt_us / 1000:.2f} ms"
        lines.append(
            f"{name}: {status.mode} runs, {modes.decided} decided{extra}; "
            f"median round trip {median}"
        )
    return lines


def _predictions(predictions: list[dict[str, Any]]) -> str:
    if not predictions:
        return "No prediction: some link is not measured yet."
    rows = [
        (
            one["protocol"],
            one["leader"],
            f"{one['predicted_ms']:.2f}",
            "" if one["measured_ms"] is None else f"{one['measured_ms']:.2f}",
        )
        for one in predictions
    ]
    return table(("protocol", "leader", "predicted ms", "measured ms"), rows, right_from=2)
