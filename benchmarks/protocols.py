"""What a write costs under Raft and under PBFT, on real processes: processor time and latency.

    PYTHONPATH=tests python benchmarks/protocols.py --members 4 7 --rounds 3 --write

For each size `dwcp up` starts a cluster on this machine. Both protocols run in turn in the
same cluster, round after round, under the same loads: one client that waits for each answer, then
many that share one verifying client. Processor time is that of all replicas together, without the
client's. `dwcp links` is asked after each load: it must predict from one protocol how long commits
take under the other.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from compare.loads import Figure, dwcp, measured
from compare.systems import System
from protocol_switches import dwcp as command
from protocol_switches import set_mode

from dwcp_sim.command import commit
from dwcp_sim.page import rewritten

PROTOCOLS: Final = {"PBFT": "Internet", "Raft": "Datacenter"}
SETTLE_S: Final = 1.0
SPEC: Final = """\
apiVersion: dwcp.dev/v1alpha1
kind: DWCPCluster
metadata:
  name: protocols
spec:
  replicas: {members}
"""


@dataclass(frozen=True)
class Round:
    """One load under one protocol."""

    members: int
    protocol: str
    figure: Figure
    commits_ms: dict[str, float]
    """How long a commit takes under the present leader: measured for the protocol that runs, and
    predicted for the other one."""


async def rounds(data: Path, members: int, options: argparse.Namespace) -> list[Round]:
    """Load one cluster under both protocols in turn."""
    tree = json.loads(command(data, "status", "-o", "json"))
    system = System(str(members), "", [member["pid"] for member in tree["members"]])
    all_rounds: list[Round] = []
    for _ in range(options.rounds):
        for protocol, mode in PROTOCOLS.items():
            await set_mode(data, mode)
            await asyncio.sleep(SETTLE_S)
            for clients in options.clients:
                work = dwcp(data, clients, options.seconds)
                figure = await measured(system, "puts", clients, work)
                all_rounds.append(Round(members, protocol, figure, commits_ms(data)))
                print(line(all_rounds[-1:]), flush=True)
    return all_rounds


def commits_ms(data: Path) -> dict[str, float]:
    """What `dwcp links` says of both protocols under the present leader."""
    rows = json.loads(command(data, "links", "-o", "json"))["predictions"]
    running = next(row for row in rows if row["measured_ms"] is not None)
    names = {"pbft": "PBFT", "raft": "Raft"}
    predicted = {
        names[row["protocol"]]: row["predicted_ms"]
        for row in rows
        if row["leader"] == running["leader"]
    }
    return predicted | {names[running["protocol"]]: running["measured_ms"]}


def line(same: list[Round]) -> str:
    """The medians of repeated rounds with the same settings."""
    first, figures = same[0], [one.figure for one in same]
    rate = statistics.median(figure.ops_per_second for figure in figures)
    p50_ms = statistics.median(figure.p50_ms or 0.0 for figure in figures)
    cpu_s = statistics.median(figure.cpu_s_per_1000 for figure in figures)
    return (
        f"| {first.members} | {first.figure.clients} | {first.protocol} | {rate:,.0f} | "
        f"{p50_ms:.1f} | {cpu_s:.3f} | {1000 / cpu_s:,.0f} |"
    )


def table(all_rounds: list[Round]) -> str:
    """The page's part: medians of all rounds."""
    head = (
        "| members | clients | protocol | writes/s | p50 ms | processor s for 1,000 writes | "
        "writes for each processor second |"
    )
    kinds = sorted({(one.members, one.figure.clients, one.protocol) for one in all_rounds})
    lines = [
        line([r for r in all_rounds if (r.members, r.figure.clients, r.protocol) == kind])
        for kind in kinds
    ]
    return "\n".join([head, "|" + "---|" * 7, *lines])


def predictions(all_rounds: list[Round]) -> str:
    """The errors of predictions that were made from the other protocol."""
    lines = ["| members | clients | protocol | commit ms, predicted | measured | off by |"]
    lines.append("|" + "---|" * 6)
    for members, clients in sorted({(one.members, one.figure.clients) for one in all_rounds}):
        same = [r for r in all_rounds if (r.members, r.figure.clients) == (members, clients)]
        for protocol in PROTOCOLS:
            of = {
                runs: statistics.median(r.commits_ms[protocol] for r in same if r.protocol == runs)
                for runs in PROTOCOLS
            }
            measured = of.pop(protocol)
            (predicted,) = of.values()
            off = f"{predicted / measured - 1:+.0%}"
            lines.append(
                f"| {members} | {clients} | {protocol} | {predicted:.1f} | {measured:.1f} | {off} |"
            )
    return "\n".join(lines)


def main() -> None:
    """Measure every size."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, nargs="+", default=[4, 7])
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 16, 64])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=4.0)
    parser.add_argument("--write", action="store_true", help="Put the table into experiments.md.")
    options = parser.parse_args()
    all_rounds: list[Round] = []
    for members in options.members:
        with tempfile.TemporaryDirectory() as directory:
            spec, data = Path(directory) / "spec.yaml", Path(directory) / "d"
            spec.write_text(SPEC.format(members=members))
            command(data, "up", "-f", str(spec), "--detach")
            try:
                all_rounds += asyncio.run(rounds(data, members, options))
            finally:
                command(data, "down")
    about = (
        f"Replicas and clients share {os.cpu_count()} cores; medians of {options.rounds} rounds, "
        f"values of 256 bytes, at commit {commit()}."
    )
    text = f"{about}\n\n{table(all_rounds)}\n\n{predictions(all_rounds)}"
    print(f"\n{text}")
    if options.write:
        page = Path(__file__).with_name("experiments.md")
        page.write_text(rewritten(page.read_text(), "protocols", text))


if __name__ == "__main__":
    main()
