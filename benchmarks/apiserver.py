"""The latency of a kube-apiserver on etcd and on DWCP.

    PYTHONPATH=tests python benchmarks/apiserver.py --write

Clients create and then delete ConfigMaps, and several watches must see each event once.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import sys
import tempfile
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from compare.systems import Dwcp, Etcd

from dwcp_sim.command import commit
from dwcp_sim.page import rewritten
from support.gateway.apiserver import AT_ONCE, OBJECTS, WATCHES, Times, serving
from support.sandbox.binaries import ensure
from support.sandbox.layout import default_cache


def latency(times: Times, ends_s: Iterable[dict[str, float]]) -> str:
    """The median and the 99th percentile, in ms, counted from when each request was sent."""
    took_s = [end_s - times.sent_s[name] for one in ends_s for name, end_s in one.items()]
    percentiles = statistics.quantiles(took_s, n=100)
    return f"{percentiles[49] * 1000:,.0f} / {percentiles[98] * 1000:,.0f}"


async def measure(name: str, place: Path, store: str, count: int) -> list[str]:
    """The table's rows for one store."""
    rows = []
    async with serving(ensure(default_cache()) / "kube-apiserver", place, store) as api:
        for verb, kind in (("create", "ADDED"), ("delete", "DELETED")):
            times = Times()
            await api.change(kind, count, times)
            rate = count / (max(times.answered_s.values()) - min(times.sent_s.values()))
            answer, event = latency(times, [times.answered_s]), latency(times, times.seen_s)
            rows.append(f"| {name} | {verb} | {rate:,.0f} | {answer} | {event} |")
    return rows


async def run(place: Path, count: int) -> str:
    """Measure one store after the other."""
    load = os.getloadavg()[0]
    with closing(Etcd(place / "etcd")) as etcd:
        await etcd.start()
        rows = await measure("etcd 3.6, 3 members", place, ",".join(etcd.endpoints), count)
    with closing(Dwcp(place / "dwcp", "raft")) as dwcp:
        await dwcp.start_gateway(await dwcp.start())
        rows += await measure("DWCP, 4 replicas", place, f"http://{dwcp.gateway}", count)
    lines = [
        f"- load: {count:,} ConfigMaps, {AT_ONCE} clients, {WATCHES} watches",
        f"- machine: {os.cpu_count()} cores, load average {load:.1f} before; commit {commit()}",
        "",
        "| store | request | per second | answer, p50 / p99 ms | watch event, p50 / p99 ms |",
        "|---|---|---|---|---|",
    ]
    return "\n".join(lines + rows)


def main() -> None:
    """Measure once."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--objects", type=int, default=OBJECTS)
    parser.add_argument("--write", action="store_true", help="Put the result into experiments.md.")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        result = asyncio.run(run(Path(directory), options.objects))
    print(result)
    if options.write:
        page = Path(__file__).with_name("experiments.md")
        page.write_text(rewritten(page.read_text(), "apiserver", result))


if __name__ == "__main__":
    main()
