"""Compares DWCP with etcd and CometBFT. Each part starts its own clusters.

PYTHONPATH=tests:benchmarks python -m compare lists deletes puts --write
PYTHONPATH=tests:benchmarks python -m compare delete --rounds 1 --scale 0.1
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict
from itertools import product
from pathlib import Path
from typing import Final, TypeVar

from compare import loads, marks, results
from compare.large import CASES, Cost, Store
from compare.page import COMET, DATACENTER, ETCD, GATEWAY, INTERNET
from compare.rates import Rates
from compare.systems import Comet, Dwcp, Etcd, System

PARTS: Final = {
    "lists": (GATEWAY, ETCD),
    "deletes": (GATEWAY, ETCD),
    "puts": (GATEWAY, ETCD),
    "reads": (GATEWAY, ETCD),
    "python": (DATACENTER, ETCD),
    "cometbft": (INTERNET, COMET),
}
"""The systems that each part compares."""
T = TypeVar("T")


async def start(name: str, place: Path, stack: ExitStack) -> System:
    """Start a system, which ends with the stack."""
    if name in (ETCD, COMET):
        peer = Etcd(place) if name == ETCD else Comet(place)
        return await stack.enter_context(closing(peer)).start()
    cluster = stack.enter_context(closing(Dwcp(place, "pbft" if name == INTERNET else "raft")))
    system = await cluster.start()
    return await cluster.start_gateway(system) if name == GATEWAY else system


def interleaved(systems: Sequence[T], rounds: int) -> Iterator[Sequence[T]]:
    """The order of the systems in each round. It is reversed in every other one."""
    return (systems[::-1] if number % 2 else systems for number in range(rounds))


def large_work(
    systems: Sequence[System], cases: Sequence[str], options: argparse.Namespace
) -> list[Cost]:
    costs = []
    with ExitStack() as stack:
        stores = [
            stack.enter_context(closing(Store(system, system.addresses[0], options.scale)))
            for system in systems
        ]
        for ordered in interleaved(stores, options.rounds):
            for case, store in product(cases, ordered):
                costs.append(Cost(store.system.name, case))
                CASES[case].run(store, costs[-1])
                print(costs[-1], flush=True)
    return costs


async def rates(
    systems: Sequence[System], part: str, options: argparse.Namespace
) -> list[loads.Figure]:
    rounds = Rates(options.seconds)
    one_round = {"reads": rounds.reads, "python": rounds.python}.get(part, rounds.puts)
    for ordered in interleaved(systems, options.rounds):
        await one_round(ordered)
    return rounds.figures


def run(part: str, cases: Sequence[str], options: argparse.Namespace) -> None:
    """Measure a part, print its marks, and write its data file if that was asked for."""
    with tempfile.TemporaryDirectory(dir=options.place) as place, ExitStack() as stack:
        systems = [
            asyncio.run(start(name, Path(place, str(number)), stack))
            for number, name in enumerate(PARTS[part])
        ]
        if cases:
            figures = large_work(systems, cases, options)
            reached = list(marks.of_large_work(figures))
            about = {"cases": {name: CASES[name].words for name in cases}}
        else:
            figures = asyncio.run(rates(systems, part, options))
            reached, about = list(marks.of_loads(figures, part)), {"keys": loads.KEYS}
    print(*(mark.row() for mark in reached), sep="\n", flush=True)
    if options.write:
        about |= {"rounds": options.rounds, "systems": {one.name: one.about for one in systems}}
        results.save(part, reached, [asdict(figure) for figure in figures], **about)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    known = f"parts ({', '.join(PARTS)}) or single cases ({', '.join(CASES)})"
    parser.add_argument("names", nargs="*", default=list(PARTS), help=f"{known}; default: all")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="of a load that measures a rate")
    parser.add_argument("--scale", type=float, default=1.0, help="of the cases' numbers of keys")
    parser.add_argument("--place", type=Path, help="the data directory, on the disk to be measured")
    parser.add_argument("--write", action="store_true", help="keep the results, and update pages")
    options = parser.parse_args()
    if not set(options.names) <= {*PARTS, *CASES}:
        parser.error(f"name {known}")
    if options.write and (options.scale != 1 or not set(options.names) <= set(PARTS)):
        parser.error("--write needs whole parts at their full size")
    for part in PARTS:
        named = [name for name, case in CASES.items() if case.part == part]
        cases = [name for name in named if part in options.names or name in options.names]
        if cases or part in options.names:
            run(part, cases, options)


if __name__ == "__main__":
    main()
