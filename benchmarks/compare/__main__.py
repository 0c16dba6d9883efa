"""Runs the rounds. Each round loads every system in turn, with each number of clients.

PYTHONPATH=tests:benchmarks python -m compare --write docs/reference
"""

from __future__ import annotations

import argparse
import asyncio
import os
import platform
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine
from itertools import product
from pathlib import Path
from typing import Any

from compare import loads, page
from compare.loads import Figure, Ran, measured
from compare.systems import Comet, Dwcp, Etcd, System

CLIENTS = (1, 64, 256, 1000)
SYSTEMS = ("DWCP gateway", "etcd", "DWCP Datacenter", "DWCP Internet", "CometBFT")
"""Each system is next to the one that it is compared with."""
GATEWAY_LOADS = {
    "linearizable reads": (64, 256),
    "serializable reads": (64, 256),
    "transactions of one put": (64,),
    "software transactional memory": (64,),
}
"""The other workloads of etcd's benchmark, and their numbers of clients."""
FOLDED_CLIENTS = 256
PROCESSES = 64


class Comparison:
    """All systems run at the same time. Only one is under load, and the others are idle."""

    def __init__(self, place: Path, seconds: float) -> None:
        self.seconds = seconds
        self.figures: list[Figure] = []
        self.raft, self.pbft = Dwcp(place / "raft", "raft"), Dwcp(place / "pbft", "pbft")
        # A checkpoint saves the writes of earlier loads too. With one cluster, the gateway's loads
        # would pay for those of `dwcp bench`, whose few large entries rarely reach a checkpoint.
        self.served = Dwcp(place / "served", "raft")
        self.etcd, self.comet = Etcd(place / "etcd"), Comet(place / "comet")
        self.systems: dict[str, System] = {}
        self._rates: dict[tuple[str, str, int], float] = {}

    async def start(self) -> None:
        for cluster in (self.raft, self.pbft, self.etcd, self.comet):
            system = await cluster.start()
            self.systems[system.name] = system
        gateway = await self.served.start_gateway(await self.served.start())
        self.systems[gateway.name] = gateway

    def close(self) -> None:
        for cluster in (self.raft, self.pbft, self.served, self.etcd, self.comet):
            cluster.close()

    async def load(
        self, name: str, load: str, clients: int, work: Coroutine[Any, Any, Ran]
    ) -> None:
        """Measure one load. If it fails, print the error and record no result."""
        try:
            figure = await measured(self.systems[name], load, clients, work)
        except (AssertionError, TimeoutError) as error:
            print(f"{name}, {load}, {clients} clients: {error!r:.300}", flush=True)
            return
        self.figures.append(figure)
        print(figure, flush=True)

    async def puts(self, name: str, clients: int) -> None:
        """Measure puts, the load that most targets refer to."""
        run: dict[str, Callable[[], Coroutine[Any, Any, Ran]]] = {
            "DWCP Datacenter": lambda: loads.dwcp(self.raft.directory, clients, self.seconds),
            "DWCP Internet": lambda: loads.dwcp(self.pbft.directory, clients, self.seconds),
            "DWCP gateway": lambda: self._etcd(self.served.gateway, "puts", clients),
            "etcd": lambda: self._etcd(self.etcd.endpoints[0], "puts", clients),
            "CometBFT": lambda: loads.comet(self.comet, clients, self.seconds),
        }
        await self.load(name, "puts", clients, run[name]())

    async def _etcd(self, endpoint: str, load: str, clients: int, together: int = 1) -> Ran:
        """Run etcd's benchmark. It needs a total, so a short run first estimates the rate."""
        place = (endpoint, load, clients * together)
        if place not in self._rates:
            ran = await loads.etcd(
                [endpoint],
                clients,
                clients * together,
                load=load,
                together=together,
                seconds=self.seconds,
            )
            self._rates[place] = ran.ops_per_second
        total = int(self._rates[place] * self.seconds)
        ran = await loads.etcd(
            [endpoint], clients, total, load=load, together=together, seconds=self.seconds
        )
        self._rates[place] = ran.ops_per_second
        return ran

    async def round(self, number: int) -> None:
        """Run all loads once. The order of the systems is reversed in every other round."""
        for clients in CLIENTS:
            for name in SYSTEMS if number % 2 else reversed(SYSTEMS):
                await self.puts(name, clients)
        both = [("etcd", self.etcd.endpoints[0]), ("DWCP gateway", self.served.gateway)]
        both = both if number % 2 else both[::-1]
        # A machine's speed drifts within seconds, so loads that we compare follow each other.
        for load, counts in GATEWAY_LOADS.items():
            for clients, (name, endpoint) in product(counts, both):
                await self.load(name, load, clients, self._etcd(endpoint, load, clients))
        for (name, endpoint), watchers in product(both, (0, loads.WATCHERS)):
            work = loads.watched(endpoint, watchers, self.seconds)
            await self.load(name, f"puts with {watchers} watchers", 1, work)
        await self._processes()
        await self._folded()

    async def _folded(self) -> None:
        """Put as many operations into a transaction of etcd as DWCP does into an envelope."""
        folded = [
            f.folded
            for f in self.figures
            if f.system == "DWCP Datacenter" and f.clients == FOLDED_CLIENTS
        ]
        together = max(2, min(128, round(folded[-1]))) if folded else 32
        work = self._etcd(self.etcd.endpoints[0], "puts", 16, together)
        await self.load("etcd", f"transactions of {together} puts", 16, work)
        for clients in (64, FOLDED_CLIENTS):
            alone = loads.dwcp(self.raft.directory, clients, self.seconds, "--no-fold")
            await self.load("DWCP Datacenter", "puts, not folded", clients, alone)

    async def _processes(self) -> None:
        for name, kind, target in (
            ("etcd", "etcd", self.etcd.endpoints[0].removeprefix("http://")),
            ("DWCP Datacenter", "dwcp", self.raft.directory),
        ):
            work = loads.processes(kind, target, PROCESSES, self.seconds)
            await self.load(name, "puts of client processes", PROCESSES, work)


def about(comparison: Comparison, rounds: int) -> dict[str, Any]:
    commit = subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, check=True
    ).stdout.strip()

    return {
        "machine": f"{os.cpu_count()} cores ({platform.machine()}), everything on them",
        "Python": sys.version,
        "rounds": f"{rounds}, interleaved, {comparison.seconds:g} s a load",
        "value": "256 bytes on 1,000 keys; CometBFT's transactions are as long",
        "durability": "every system waits for the disk before it answers",
        "commit": commit,
        "systems": {system.name: system.about for system in comparison.systems.values()},
    }


async def compare(options: argparse.Namespace, place: Path) -> None:
    comparison = Comparison(place, options.seconds)
    end_s = time.monotonic() + options.minutes * 60
    rounds = 0
    try:
        await comparison.start()
        took_s = 0.0
        while rounds < options.rounds and time.monotonic() + took_s < end_s:
            began_s = time.monotonic()
            await comparison.round(rounds)
            rounds, took_s = rounds + 1, time.monotonic() - began_s
        if options.write is not None:
            page.write(options.write, comparison.figures, about(comparison, rounds))
    finally:
        comparison.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0, help="of a load")
    parser.add_argument(
        "--minutes", type=float, default=20.0, help="start no round that would end later than this"
    )
    parser.add_argument("--place", type=Path, help="the data directory, on the disk to be measured")
    parser.add_argument("--write", type=Path, help="a folder with performance.md")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.place) as directory:
        asyncio.run(compare(options, Path(directory)))


if __name__ == "__main__":
    main()
