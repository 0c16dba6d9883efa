"""A fleet of devices reports its state across regions, while a tenth of it is offline. Needs root.

    PYTHONPATH=tests:benchmarks unshare --net python benchmarks/fleet.py --clients 200 --write

Each device has its own document. Without --clients, it also has its own `Client` and folder.
The clients share ten exported keys.

Every ten minutes, a device restarts and may sync with no member. It goes on reporting
for a minute, and restarts again. Every packet is delayed, so no device has a member nearby.

An edit is *visible everywhere* when four readers show it, each of which is connected to only one
member. They follow a sample of the documents, because all processes share one machine. Another
client writes a key every second. At the end, a new client checks every device's counter.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import os
import secrets
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import dataclass
from itertools import groupby
from multiprocessing import get_context
from pathlib import Path

import psutil
import uvloop
from compare.results import ROOT, commit, python_build
from prometheus_client.parser import text_string_to_metric_families

from dwcp import Client
from dwcp.documents.doc import Doc
from dwcp_runtime import system
from dwcp_runtime.server import garbage_collection
from dwcp_sim.page import rewritten
from support.cli.local import Local, local_cluster
from support.sandbox.host.delay import delayed_loopback

KEYS = 10
PROCESSES = 4
"""While a device waits for its disk, all devices in its process wait too."""
REPORT_BYTES = 2000
PERIOD_S = 10
CYCLE_REPORTS = 60
OFFLINE_REPORTS = CYCLE_REPORTS // 10
STARTS_PER_S = 2.5
START_S = 5
"""A client starts up to this long before its first report."""
SAMPLED_EVERY = 23
VISIBLE_S_MAX = 5.0
TIMEOUT_MS = 120_000
MIB = 2**20
PAGE = ROOT / "benchmarks" / "reports" / "fleet.md"
OUTPUT: list[str] = []


def say(line: str) -> None:
    print(line, flush=True)
    OUTPUT.append(line)


@dataclass(frozen=True, slots=True)
class Plan:
    """When the devices report. All of them have started at `full_s`. Times are Unix times."""

    root: Path
    devices: int
    clients: int
    began_s: float
    full_s: float
    end_s: float

    def period_starts(self, client: int) -> list[float]:
        first_s = (
            self.began_s
            + client / self.clients * (self.full_s - self.began_s)
            + secrets.randbelow(100) / 1000
        )
        count = math.ceil((self.end_s - first_s) / PERIOD_S)
        return [first_s + number * PERIOD_S for number in range(count)]

    def is_offline(self, client: int, time_s: float) -> bool:
        if time_s < self.full_s + PERIOD_S:
            return False
        period = int((time_s - self.full_s) / PERIOD_S)
        return (period + client) % CYCLE_REPORTS < OFFLINE_REPORTS


@dataclass(frozen=True, slots=True)
class Report:
    """One edit. `due_s` is when it should have been made, so an overloaded device counts too."""

    device: int
    number: int
    due_s: float
    is_connected: bool


def document_name(device: int) -> str:
    return f"fleet/{device}"


async def run_client(plan: Plan, number: int) -> list[Report]:
    """Run the devices of one client. They report at different moments, but restart together."""
    devices = range(number, plan.devices, plan.clients)
    directory = plan.root / f"key-{number % KEYS}"
    folder = plan.root / f"folder-{number}"
    reports: list[Report] = []
    periods = list(enumerate(plan.period_starts(number), 1))
    for is_offline, run in groupby(periods, lambda period: plan.is_offline(number, period[1])):
        planned = [
            Report(device, count, start_s + PERIOD_S * turn / len(devices), not is_offline)
            for count, start_s in run
            for turn, device in enumerate(devices)
        ]
        await asyncio.sleep(planned[0].due_s - START_S - time.time())
        via = () if is_offline else None
        async with Client.from_directory(directory, documents_dir=folder, via=via) as client:
            docs = {device: client.doc(document_name(device)) for device in devices}
            for report in planned:
                await asyncio.sleep(report.due_s - time.time())
                with docs[report.device].edit() as edit:
                    edit.set("reported", secrets.token_urlsafe(REPORT_BYTES * 3 // 4))
                    edit.increment("reports")
            if not is_offline:
                await until_safe(client, devices)
        reports += planned
    await asyncio.sleep(plan.end_s + 2 * PERIOD_S - time.time())
    if not reports[-1].is_connected:
        async with Client.from_directory(directory, documents_dir=folder) as client:
            await until_safe(client, devices)
    return reports


async def until_safe(client: Client, devices: range) -> None:
    for device in devices:
        await client.doc(document_name(device)).safe(TIMEOUT_MS)


def run_clients(plan: Plan, numbers: range) -> list[Report]:
    async def run_all() -> list[Report]:
        by_client = await asyncio.gather(*(run_client(plan, number) for number in numbers))
        return [report for reports in by_client for report in reports]

    system.raise_file_limit(65_536)
    garbage_collection.collect_rarely()
    return uvloop.run(run_all())


class Observer:
    """Measures from outside, while the devices run."""

    def __init__(self, local: Local, plan: Plan) -> None:
        self.members = local.status()["members"]
        self.seen_s: dict[tuple[int, int], list[float]] = defaultdict(list)
        """When each reader first showed a report, by (device, number)."""
        self.put_s: list[float] = []
        self._local = local
        self._plan = plan

    async def run(self) -> None:
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
            for member in self.members:
                reader = Client.from_directory(self._local.root, via=[member["name"]])
                await stack.enter_async_context(reader)
                for device in range(0, self._plan.devices, SAMPLED_EVERY):
                    group.create_task(self._follow(reader.doc(document_name(device)), device))
            group.create_task(self._put_steadily())
            await self._print_usage()

    async def _follow(self, doc: Doc, device: int) -> None:
        shown = 0
        async for change in doc.changes():
            while shown < change.view.get("reports", 0):
                shown += 1
                self.seen_s[device, shown].append(time.time())

    async def _put_steadily(self) -> None:
        async with Client.from_directory(self._local.root) as client:
            while True:
                began_s = time.monotonic()
                await client.put("other", "value", timeout_ms=TIMEOUT_MS)
                self.put_s.append(time.monotonic() - began_s)
                await asyncio.sleep(1)

    async def _print_usage(self) -> None:
        say("| minute | share | MiB of a member | edits | compactions | machine's CPU |")
        say("|---|---|---|---|---|---|")
        await asyncio.sleep(self._plan.full_s + 1 - time.time())
        psutil.cpu_percent()
        while True:
            await asyncio.sleep(60 - (time.time() - self._plan.full_s) % 60)
            metrics = await asyncio.to_thread(self.highest_metrics)
            share = metrics["dwcp_documents_size_bytes"] / metrics["dwcp_documents_share_bytes"]
            say(
                f"| {(time.time() - self._plan.full_s) / 60:.0f} | {share:.0%} "
                f"| {metrics['process_resident_memory_bytes'] / MIB:.0f} "
                f"| {metrics['dwcp_document_operations_total']:,} "
                f"| {metrics['dwcp_document_collected_total']:,} | {psutil.cpu_percent():.0f}% |",
            )

    def highest_metrics(self) -> Counter[str]:
        """The highest value that any member has for each metric, summed over its labels."""
        highest = Counter[str]()
        for member in self.members:
            highest |= metrics_of(member["endpoint"])
        return highest

    def visible_after_s(self, report: Report) -> float:
        seen_s = self.seen_s[report.device, report.number]
        return max(seen_s) - report.due_s if len(seen_s) == len(self.members) else math.inf


def metrics_of(endpoint: str) -> Counter[str]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with urllib.request.urlopen(f"{endpoint}/metrics", context=context, timeout=60) as page:
        families = text_string_to_metric_families(page.read().decode())
    sums = Counter[str]()
    for family in families:
        for sample in family.samples:
            if math.isfinite(sample.value):
                sums[sample.name] += round(sample.value)
    return sums


async def count_wrong(local: Local, reports: list[Report]) -> int:
    """How many counters differ from the number of their device's reports."""
    expected = Counter(report.device for report in reports)
    turns = asyncio.Semaphore(32)

    async def is_wrong(client: Client, device: int) -> bool:
        async with turns:
            doc = client.doc(document_name(device))
            await doc.synced(TIMEOUT_MS)
            shown = doc.get("reports", "pn-counter")
            doc.close()
        return bool(shown != expected[device])

    async with Client.from_directory(local.root) as client:
        return sum(await asyncio.gather(*(is_wrong(client, device) for device in expected)))


def percentile(values: list[float], percent: int) -> float:
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1]


def describe(times_s: list[float]) -> str:
    median_s = percentile(times_s, 50)
    return f"median {median_s:.2f} s, p99 {percentile(times_s, 99):.2f} s, max {max(times_s):.2f} s"


async def measure(local: Local, plan: Plan, observer: Observer) -> bool:
    loop = asyncio.get_running_loop()
    with ProcessPoolExecutor(PROCESSES, get_context("spawn")) as pool:
        async with asyncio.TaskGroup() as group:
            observing = group.create_task(observer.run())
            shares = [range(first, plan.clients, PROCESSES) for first in range(PROCESSES)]
            running = [loop.run_in_executor(pool, run_clients, plan, share) for share in shares]
            reports = [report for part in await asyncio.gather(*running) for report in part]
            observing.cancel()
    visible_s = [
        observer.visible_after_s(report)
        for report in reports
        if report.is_connected and report.device % SAMPLED_EVERY == 0 and report.due_s > plan.full_s
    ]
    refused = observer.highest_metrics()["dwcp_document_operations_refused_total"]
    offline = sum(not report.is_connected for report in reports)
    say(f"\n- {len(reports):,} edits, {offline:,} of them offline. Refused: {refused}")
    say(f"- Visible everywhere, {len(visible_s):,} edits: {describe(visible_s)}")
    say(f"- Puts of another client: {describe(observer.put_s)}")
    wrong = await count_wrong(local, reports)
    say(f"- Counters that differ from their device's number of reports: {wrong}")
    return not refused and not wrong and percentile(visible_s, 99) <= VISIBLE_S_MAX


def start_cluster(local: Local, root: Path) -> None:
    names = [f"key-{number}" for number in range(KEYS)]
    prefixes = ["documents/fleet/"]
    clients = [{"name": name, "read": prefixes, "write": prefixes} for name in names]
    admin = {"name": "default", "read": [""], "write": [""], "admin": True}
    manifest = {
        "apiVersion": "dwcp.dev/v1alpha1",
        "kind": "DWCPCluster",
        "metadata": {"name": "fleet"},
        "spec": {"replicas": 4, "mode": "Internet", "clients": [admin, *clients]},
    }
    (root / "cluster.yaml").write_text(json.dumps(manifest))
    local.ok("up", "-f", str(root / "cluster.yaml"), "--detach", "--gateway", "off")
    for name in names:
        local.here("admin client export", name, str(root / name))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=1000)
    parser.add_argument("--clients", type=int, help="let the devices share this many clients")
    parser.add_argument("--minutes", type=float, default=20)
    parser.add_argument("--round-trip-ms", type=float, default=120)
    parser.add_argument("--write", action="store_true", help="put the figures into the page")
    options = parser.parse_args()
    clients = options.clients or options.devices
    if psutil.net_if_stats()["lo"].isup:
        parser.error("this delays all packets: run it with `unshare --net`")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # All our processes inherit this policy. Otherwise each packet would interrupt one of them.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    say(
        f"{options.devices:,} devices on {clients:,} clients, {options.round_trip_ms:g} ms round "
        f"trips. Commit {commit()}, {psutil.cpu_count()} cores, Python {python_build()}.\n"
    )
    with tempfile.TemporaryDirectory() as folder, local_cluster(Path(folder, "cluster")) as local:
        start_cluster(local, Path(folder))
        began_s = time.time() + 2 * START_S
        full_s = began_s + clients / STARTS_PER_S
        plan = Plan(
            Path(folder), options.devices, clients, began_s, full_s, full_s + options.minutes * 60
        )
        observer = Observer(local, plan)
        with delayed_loopback(options.round_trip_ms / 2000):
            has_passed = uvloop.run(measure(local, plan, observer))
    if options.write:
        PAGE.write_text(rewritten(PAGE.read_text(), "fleet", "\n".join(OUTPUT)))
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
