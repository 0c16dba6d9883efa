"""Which protocol is better at which distance: latency and throughput at round trips up to 150 ms.

    PYTHONPATH=tests python benchmarks/distances.py --write benchmarks/experiments.md

Members run on this machine as processes. A proxy in front of each peer port delays traffic by half
a round trip, and the client runs next to the members. `dwcp bench write` loads them: with one
client for the latency of a write, and with many for the throughput.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from dwcp_runtime.event_loop import EventLoop

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from targets import bench

from dwcp.wire.records import ModePolicy, Protocol, Settings
from dwcp_replica.consensus.modes.decide import Mode, classify
from dwcp_replica.consensus.modes.reach import Reach
from dwcp_sim.command import commit
from dwcp_sim.page import rewritten
from support.replica.harness import Http, Operator, Processes, proxied

ROUND_TRIPS_MS: Final = (0.1, 1.0, 5.0, 10.0, 20.0, 50.0, 80.0, 150.0)
PROTOCOLS: Final[tuple[Protocol, ...]] = ("raft", "pbft")
MANY: Final = 64
NO_DETECTION: Final = ModePolicy(detect=False)
REQUEST_TIMEOUT_MS: Final = 10_000


@dataclass(frozen=True)
class Figures:
    """One protocol at one distance."""

    write_ms: float
    writes_per_s: float


Results = dict[tuple[int, float], dict[Protocol, Figures]]
"""By number of members and round trip in milliseconds."""


async def measure(members: int, protocol: Protocol, options: argparse.Namespace) -> list[Figures]:
    """Load one cluster at every distance, the shortest first."""
    with (
        tempfile.TemporaryDirectory() as directory,
        Processes(Path(directory), members) as processes,
    ):
        root, places = Path(directory), processes.places
        async with proxied(places) as links, Http() as http:
            processes.start_all()
            operator = Operator(http, [processes.client])
            operator.protocol = protocol
            settings = Settings(request_timeout_ms=REQUEST_TIMEOUT_MS, modes=NO_DETECTION)
            genesis = await operator.bootstrap(places, settings)
            (root / "genesis.msgpack").write_bytes(msgspec.msgpack.encode(genesis))
            processes.client.save(root / "client.key")
            await http.all_ready(places)
            measured = []
            for round_trip_ms in options.round_trips:
                links.delay_s = round_trip_ms / 2000
                one = await asyncio.to_thread(bench, root, 1, options.seconds, 1)
                many = await asyncio.to_thread(bench, root, MANY, options.seconds, 1)
                measured.append(Figures(one["p50_ms"], many["ops_per_second"]))
                print(members, protocol, round_trip_ms, measured[-1], flush=True)
            return measured


def automatic(round_trip_ms: float) -> Protocol:
    """What `mode: Auto` runs at this distance, with the default thresholds."""
    rules = ModePolicy()
    mode = classify(Reach(rtt_us=round(1000 * round_trip_ms)), rules)
    return "pbft" if mode is Mode.INTERNET else "raft"


def table(results: Results) -> str:
    """A table of both protocols, with the extra latency of the automatic choice."""
    head = (
        "| members | round trip | Raft: a write | PBFT: a write | Raft: writes/s | PBFT: writes/s "
        "| `Auto` runs | its latency beside the better one's |"
    )
    lines = [head, "|" + "---|" * 8]
    for (members, round_trip_ms), by in sorted(results.items()):
        chosen = automatic(round_trip_ms)
        best_ms = min(figures.write_ms for figures in by.values())
        raft, pbft = by["raft"], by["pbft"]
        lines.append(
            f"| {members} | {round_trip_ms:g} ms | {raft.write_ms:.1f} ms | {pbft.write_ms:.1f} ms "
            f"| {raft.writes_per_s:,.0f} | {pbft.writes_per_s:,.0f} "
            f"| {'PBFT' if chosen == 'pbft' else 'Raft'} "
            f"| {by[chosen].write_ms / best_ms - 1:+.0%} |"
        )
    return "\n".join(lines)


def main() -> None:
    """Measure every size and distance."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--members", type=int, nargs="+", default=[4, 7])
    parser.add_argument("--round-trips", type=float, nargs="+", default=list(ROUND_TRIPS_MS))
    parser.add_argument("--seconds", type=float, default=4.0)
    parser.add_argument("--write", type=Path, help="Put the table into this page.")
    options = parser.parse_args()
    results: Results = defaultdict(dict)
    with asyncio.Runner(loop_factory=EventLoop) as runner:
        for members in options.members:
            for protocol in PROTOCOLS:
                rows = runner.run(measure(members, protocol, options))
                for round_trip_ms, row in zip(options.round_trips, rows, strict=True):
                    results[members, round_trip_ms][protocol] = row
    about = (
        f"Members, proxies and clients share {os.cpu_count()} cores. Latency is the median with "
        f"one client, throughput that of {MANY} clients; values of 256 bytes, commit {commit()}."
    )
    text = f"{about}\n\n{table(results)}"
    print(f"\n{text}")
    if options.write is not None:
        options.write.write_text(rewritten(options.write.read_text(), "distances", text))


if __name__ == "__main__":
    main()
