"""A year in an hour: ordinary use of the handbook's cluster, with all features together.

    .venv/bin/python benchmarks/soak.py --write
    .venv/bin/python benchmarks/soak.py --days 120 --plant restarts

Six members, the supervisor, the gateway and each command are real processes. Prometheus runs the
shipped alerts. The shop, the program for etcd and the devices are clients in this process, and
restart each day. The clocks are real, so nothing expires that takes longer than an hour.

The year has the real *number* of backups, restarts, rotations and faults. Its *volume* is scaled
together with the quota: see `QUOTA_BYTES`, `DEVICES` and `IMPORTED_KEYS` in the folder `year`.

The run fails if a write is lost, a call takes over 5 s, anybody is accused, a command fails or
warns, the cluster does not heal by itself, or an alert fires without its cause. It also fails if
something still grows in the second half, unless the manual says why (year/growth.py).
"""

import argparse
import asyncio
import json
import os
import secrets
import shutil
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Final
from urllib.request import urlopen

import pytest
from year import growth
from year.chores import Chores
from year.cluster import Cluster, Findings
from year.priorities import share_of_many_programs
from year.programs import DEVICES, Fleet, Shop, Website, reports_of

import dwcp
from dwcp_runtime.server.event_loop import EventLoop
from dwcp_sim.command import commit
from dwcp_sim.page import rewritten
from support.cli.local import local_cluster
from support.ordinary_faults import FAULTS
from support.pages import DOCS
from support.plant import plant
from support.prometheus import Prometheus, prometheus

DAYS: Final = 365
DAY_S: Final = 9
"""A day takes longer if its chores do."""
MONTHLY: Final = ("restore", "rotate_keys", "replace_member", "flip_bit", "hang_member")
WEEKLY: Final = ("replace_device", "restart_member", "import_keys")
NIGHTLY: Final = ("back_up", "archive", "compact")
REPORT: Final = Path(__file__).parent / "reports" / "year.md"
PLOT: Final = DOCS / "images" / "year.svg"


def chores_of(day: int) -> list[str]:
    """The weekly and monthly chores that are due. The first day has the number 1."""
    monthly = [name for place, name in enumerate(MONTHLY) if day % 30 == 6 + 5 * place]
    weekly = [name for place, name in enumerate(WEEKLY) if day % 7 == 2 + 2 * place]
    return monthly + weekly


class Year:
    """The calendar. Nights and programs go on while the other chores are done, one at a time."""

    def __init__(self, cluster: Cluster, admin: dwcp.Client, alerts: Prometheus, seed: int) -> None:
        self.growth = growth.Growth(cluster)
        self.fired: dict[str, set[str]] = defaultdict(set)
        """The processes that each alert has named."""
        self._cluster = cluster
        self._findings = cluster.findings
        self._admin = admin
        self._alerts = alerts
        self._shop = Shop(cluster)
        self._website = Website(cluster)
        self._fleet = Fleet(cluster)
        self._chores = Chores(cluster, admin, self._fleet, Random(seed))
        self._due: asyncio.Queue[str] = asyncio.Queue()

    async def run(self, days: int) -> None:
        await self._chores.export_clients()
        await self._website.enable_logins()
        await self._cluster.dwcp("doc edit", "wanted", "--set", "firmware=0")
        await self._fleet.enroll(DEVICES)
        async with asyncio.TaskGroup() as group:
            endless = (self._shop.watch(), self._fleet.follow(self._admin), self._do_due_chores())
            tasks = [group.create_task(coroutine) for coroutine in endless]
            for day in range(1, days + 1):
                self._findings.day = day
                await self._day(day, chores_of(day))
            await self._finish_chores()
            await self._check_end()
            for task in tasks:
                task.cancel()
        self.growth.points |= self._chores.times_s
        self.growth.points["a device's start"] = list(self._fleet.starts_s.items())

    async def _day(self, day: int, chores: Iterable[str]) -> None:
        stop = asyncio.Event()
        programs = [self._shop.work, self._shop.work, self._website.work, *self._fleet.runs()]
        async with asyncio.TaskGroup() as group:
            for program in programs:
                group.create_task(program(stop))
            evening = group.create_task(asyncio.sleep(DAY_S))
            for name in chores:
                self._due.put_nowait(name)
            for name in NIGHTLY:
                await getattr(self._chores, name)()
                self._findings.done[name] += 1
            await asyncio.to_thread(self._observe, day)
            await evening
            stop.set()

    async def _finish_chores(self) -> None:
        """The last chores may be late, and may wait for a night or for a device."""
        finished = asyncio.create_task(self._due.join())
        while not finished.done():
            await self._day(self._findings.day, ())

    async def _do_due_chores(self) -> None:
        while True:
            name = await self._due.get()
            print(time.strftime("%T"), f"day {self._findings.day}: {name}", flush=True)
            await getattr(self._chores, name)()
            await self._cluster.until(self._cluster.is_healthy, f"healthy after {name}")
            members = self._cluster.members().keys()
            self._findings.expect(members == self._chores.members, "a member was replaced")
            self._findings.done[name] += 1
            self._due.task_done()

    def _observe(self, day: int) -> None:
        cluster = self._cluster
        with urlopen(f"http://{cluster.metrics_address}/metrics/{cluster.veteran}") as page:
            self.growth.measure(day, page.read().decode())
        for labels in self._alerts.series('ALERTS{alertstate="firing"}'):
            alert = labels["alertname"]
            process = labels.get("process", "")
            has_cause = alert == "DWCPFileDamaged" and process in self._chores.flipped
            if process not in self.fired[alert]:
                self._findings.expect(has_cause, f"an alert fires: {labels}")
            self.fired[alert].add(process)

    async def _check_end(self) -> None:
        cluster = self._cluster
        invoices = self._shop.invoices
        await cluster.until(lambda: invoices.allows(self._shop.watched), "the watch has all writes")
        await cluster.until(self._fleet.is_shown, "the dashboard shows all reports")
        async with dwcp.Client.from_directory(cluster.local.root) as client:
            for name, reports in self._fleet.reports.items():
                is_right = await reports_of(client, name) == reports
                self._findings.expect(is_right, f"a report of {name} is lost or counted twice")
        await cluster.dwcp("archive verify", cluster.archive)
        self._findings.expect(not self._admin.liars, f"a client accuses {self._admin.liars}")
        watched = await asyncio.to_thread(self._alerts.series, 'dwcp_ready{role="member"}')
        self._findings.expect(watched, "Prometheus sees no member, so no alert could fire")


def start_prometheus(cluster: Cluster, stack: ExitStack) -> Prometheus:
    """Follow docs/how-to/monitoring.md."""
    folder = cluster.folder / "prometheus"
    folder.mkdir()
    for name in ("prometheus.yaml", "dwcp-rules.yaml"):
        with urlopen(f"http://{cluster.metrics_address}/{name}") as page:
            (folder / name).write_bytes(page.read())
    return stack.enter_context(prometheus(folder / "prometheus.yaml", folder))


async def live(cluster: Cluster, alerts: Prometheus, days: int, seed: int) -> Year:
    async with dwcp.Client.from_directory(cluster.local.root) as admin:
        year = Year(cluster, admin, alerts, seed)
        await year.run(days)
    return year


def report(year: Year, findings: Findings, headline: str) -> str:
    """The results as Markdown. This adds the problems of growth to the findings."""
    table, problems = growth.judge(year.growth.points, findings.day)
    findings.problems += problems
    chores = [f"{findings.done[name]} `{name}`" for name in NIGHTLY + WEEKLY + MONTHLY]
    alerts = [f"{name} for {len(processes)} processes" for name, processes in year.fired.items()]
    lines = [f"{'Failed' if findings.problems else 'Passed'}: {headline}", ""]
    lines += [f"- **{problem}**" for problem in findings.problems]
    lines.append(f"- Chores: {', '.join(chores)}")
    lines.append(f"- Alerts: {', '.join(alerts) or 'none'}")
    for caller, slowest_s in findings.slowest_s.items():
        calls = findings.done[f"calls of {caller}"]
        lines.append(f"- The slowest of {calls:,} calls of {caller} took {slowest_s:.1f} s")
    lines += [f"- Repeated {count} times by {reason}" for reason, count in findings.retried.items()]
    return "\n".join([*lines, "", *table])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--days", type=int, default=DAYS)
    parser.add_argument("--seed", type=int, default=secrets.randbits(32))
    parser.add_argument("--plant", choices=list(FAULTS), help="the run must then fail")
    parser.add_argument("--write", action="store_true", help="update the report and its plot")
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="dwcp-soak-"))
    print(f"Repeat with --seed {options.seed}. After a failure, the files stay in {folder}")
    findings = Findings()
    began_s = time.monotonic()
    with ExitStack() as stack:
        cluster = Cluster(folder, stack.enter_context(local_cluster(folder / "data")), findings)
        environment = stack.enter_context(pytest.MonkeyPatch.context())
        if options.plant:
            plant(*FAULTS[options.plant], folder, environment)
        cluster.start()
        alerts = start_prometheus(cluster, stack)
        with share_of_many_programs(), asyncio.Runner(loop_factory=EventLoop) as runner:
            year = runner.run(live(cluster, alerts, options.days, options.seed))
    minutes = (time.monotonic() - began_s) / 60
    headline = (
        f"{options.days} days in {minutes:.0f} min, on {os.cpu_count()} cores, at {commit()}."
    )
    text = report(year, findings, headline)
    print(text)
    (folder / "points.json").write_text(json.dumps(year.growth.points))
    (folder / PLOT.name).write_text(growth.plot(year.growth.points, options.days))
    if options.write:
        REPORT.write_text(rewritten(REPORT.read_text(), "year", text))
        shutil.copy(folder / PLOT.name, PLOT)
    if findings.problems:
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
