"""Wears out a cluster with default settings, and checks that disk and memory stay flat.

    sudo PYTHONPATH=tests .venv/bin/python benchmarks/soak.py --plot soak.svg

Four members run as processes, each on a tmpfs of 1 GiB. Clients overwrite small and large
values, watch them, hold leases and edit documents, while one epoch follows the other. Everything
advances in step with the log, so both halves of the run do the same work. Root is needed for the
volumes. `--scale 0.1` does a tenth of the work.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import aiohttp
import msgspec
import psutil

from dwcp import Client, DWCPError
from dwcp_maintenance.admin.directory import admin_key_of, load_genesis
from dwcp_maintenance.admin.epochs import newest_chain
from dwcp_operator.cluster.probe import Probe, post_to_all
from dwcp_operator.local import control, ports
from dwcp_operator.local.gateway import request_port
from dwcp_operator.local.layout import Layout, open_layout
from dwcp_operator.local.prepare import prepare
from dwcp_operator.local.processes import find_members
from dwcp_operator.resource.manifest import load_manifest
from dwcp_runtime.net.http import http_session
from dwcp_runtime.net.member_client import MemberError
from dwcp_runtime.server.event_loop import EventLoop
from dwcp_runtime.tls.trust import pinned
from dwcp_sim.command import commit
from support.mode_order import mode_order

MIB: Final = 2**20
MANIFEST: Final = (
    "apiVersion: dwcp.dev/v1alpha1\nkind: DWCPCluster\nmetadata: {name: soak}\nspec: {}"
)
GOALS: Final = {"entries": 200_000, "bytes": 5 * 10**9, "epochs": 1_000}
VALUE_BYTES: Final = (100_000, 500_000, 1_000_000)
KEYS: Final = 100
ENTRIES_PER_EDIT: Final = 80
"""For each of the two authors."""
ENTRIES_PER_WATCHED: Final = 50
ENTRIES_PER_LEASE: Final = 200
PLANNED: Final = frozenset({"epoch", "protocol", "handover", "resigned"})
"""The reasons for a change of leader that are no failure."""
GROWTH_MAX: Final = 0.05
NOISE_MIB: Final = 4
"""Flat means: the peak of the last quarter exceeds that of the third by at most 5% and 4 MiB."""


@dataclass(frozen=True)
class Sample:
    """The progress from 0 to 1, and the MiB that each line of the plot shows then."""

    progress: float
    disk: dict[str, float]
    memory: dict[str, float]


class Soak:
    """The clients, and what they have measured."""

    def __init__(self, layout: Layout, gateway_port: int, scale: float) -> None:
        self.goals = {name: round(goal * scale) for name, goal in GOALS.items()}
        self.done: Counter[str] = Counter()
        self.failures: Counter[str] = Counter()
        self.leader_changes: dict[str, int] = {}
        self.samples: list[Sample] = []
        self.slowest_s = 0.0
        self._layout = layout
        self._gateway = f"http://127.0.0.1:{gateway_port}"

    @property
    def progress(self) -> float:
        """The share of the goal that is furthest behind."""
        return min(self.done[name] / goal for name, goal in self.goals.items())

    async def run(self) -> None:
        """Work until all goals are reached."""
        async with self._client() as client, aiohttp.ClientSession() as http:
            async with asyncio.TaskGroup() as background:
                watching = background.create_task(self._watch())
                work = (
                    self._write_small(),
                    self._write_small(),
                    self._write_at_gateway(http),
                    self._write_large(client),
                    self._end_epochs(),
                    self._hold_leases(client),
                    self._edit("one"),
                    self._edit("other"),
                    self._measure(http),
                )
                await asyncio.wait([background.create_task(coroutine) for coroutine in work])
                watching.cancel()
            await self._check_documents()

    def _client(self) -> Client:
        return Client.from_directory(self._layout.root)

    async def _paced(self, name: str, goal: int) -> AsyncIterator[None]:
        """Yield whenever this kind of work has fallen behind the log."""
        while self.progress < 1:
            if self.done[name] / goal <= self.done["entries"] / self.goals["entries"]:
                yield
            else:
                await asyncio.sleep(0.05)

    async def _write(self, write: Awaitable[object]) -> bool:
        began_s = time.monotonic()
        try:
            await write
        except (DWCPError, aiohttp.ClientError) as error:
            self.failures[f"{type(error).__name__}: {error}"[:200]] += 1
            return False
        self.slowest_s = max(self.slowest_s, time.monotonic() - began_s)
        self.done["writes"] += 1
        return True

    async def _write_small(self) -> None:
        """Each writer has its own client, because one client would put both writes in one entry."""
        async with self._client() as client:
            while self.progress < 1:
                if self.done["entries"] / self.goals["entries"] > self.progress + 0.01:
                    await asyncio.sleep(0.05)
                else:
                    await self._write(
                        client.put(f"small/{random.randrange(KEYS)}", os.urandom(100))
                    )

    async def _write_at_gateway(self, http: aiohttp.ClientSession) -> None:
        async for _ in self._paced("gateway", self.goals["entries"] // ENTRIES_PER_WATCHED):
            await self._write(self._put_at_gateway(http, f"watched/{random.randrange(KEYS)}"))
            self.done["gateway"] += 1

    async def _put_at_gateway(self, http: aiohttp.ClientSession, key: str) -> None:
        fields = {"key": key.encode(), "value": os.urandom(100)}
        body = {name: base64.b64encode(value).decode() for name, value in fields.items()}
        async with http.post(f"{self._gateway}/v3/kv/put", json=body) as response:
            response.raise_for_status()

    async def _write_large(self, client: Client) -> None:
        async for _ in self._paced("bytes", self.goals["bytes"]):
            value = os.urandom(random.choice(VALUE_BYTES))
            if await self._write(client.put(f"large/{random.randrange(KEYS)}", value)):
                self.done["bytes"] += len(value)

    async def _end_epochs(self) -> None:
        """Order epochs that change nothing, so that their records need not be kept."""
        root = self._layout.root
        genesis = load_genesis(root).record
        record = genesis
        admin = admin_key_of(root, genesis)
        async with http_session() as http:
            probes = {member.name: Probe.of(http, member, pinned) for member in genesis.members}
            async for _ in self._paced("epochs", self.goals["epochs"]):
                order = mode_order(genesis, record, admin, record.settings.modes, record.protocol)
                with suppress(MemberError):  # the last order may have taken effect meanwhile
                    await post_to_all(probes, "/dwcp/v1/orders", msgspec.msgpack.encode(order))
                await asyncio.sleep(0.2)
                record = (await newest_chain(genesis, root, print)).current
                self.done["epochs"] = record.epoch

    async def _hold_leases(self, client: Client) -> None:
        """Keep one lease alive all the time, and let many others expire."""
        async with client.lease(30) as held:
            await client.put("held", "", lease=held.id)

            async def abandon() -> None:
                lease_id = (await client.lease_grant(5)).id
                await client.put(f"abandoned/{lease_id}", "", lease=lease_id)

            async for _ in self._paced("leases", self.goals["entries"] // ENTRIES_PER_LEASE):
                await self._write(abandon())
                self.done["leases"] += 1
            if await client.get("held") is None:
                self.failures["a lease expired although it was kept alive"] += 1

    async def _edit(self, author: str) -> None:
        """Edit a document, with a new client now and then. The text keeps its length."""
        goal = self.goals["entries"] // ENTRIES_PER_EDIT
        while self.progress < 1:
            async with self._client() as client:
                doc = client.doc("notes")
                await doc.synced()
                async for _ in self._paced(author, goal):
                    with doc.edit() as edit:
                        edit.increment("edits")
                        edit.set(author, self.done[author])
                        edit.insert("body", 0, "word ")
                        length = edit.length("body", "text")
                        if length > 500:
                            edit.delete("body", 500, length - 500)
                    await self._write(doc.safe())
                    self.done[author] += 1
                    if self.done[author] % 250 == 0:
                        break

    async def _check_documents(self) -> None:
        self.done["edits"] = self.done["one"] + self.done["other"]
        async with self._client() as client:
            doc = client.doc("notes")
            await doc.synced()
            edits = doc.view()["edits"]
            if edits != self.done["edits"]:
                self.failures[f"the document has {edits} of {self.done['edits']} edits"] += 1

    async def _watch(self) -> None:
        """Watch the keys that the gateway writes, and check that no version is missing."""
        versions: dict[bytes, int] = {}
        async with (
            self._client() as client,
            client.watch(prefix="watched/") as watch,
        ):
            async for response in watch:
                for event in response.events:
                    key = event.kv.key
                    version = event.kv.version
                    if versions.get(key, version - 1) != version - 1:
                        self.failures["the watch missed a write"] += 1
                    versions[key] = version
                    self.done["events"] += 1

    async def _measure(self, http: aiohttp.ClientSession) -> None:
        members = open_layout(self._layout.root)[1].members
        processes = find_members(self._layout, [member.name for member in members])
        for name in ("supervisor", "gateway"):
            pid = json.loads((self._layout.root / f"{name}.json").read_bytes())["pid"]
            processes[name] = psutil.Process(pid)  # if one of them ends, so does the run
        while self.progress < 1:
            await asyncio.sleep(1.0)
            statuses: list[dict[str, Any]] = []
            for member in members:
                async with http.get(f"{member.client_url}/dwcp/v1/status", ssl=False) as response:
                    statuses.append(await response.json())
            self.done["entries"] = min(status["finalIndex"] for status in statuses)
            for status in statuses:
                for reason, count in status["leaderChanges"].items():
                    self.leader_changes[reason] = max(count, self.leader_changes.get(reason, 0))
            disk = {
                member.name: shutil.disk_usage(self._layout.volume(member.name)).used
                for member in members
            }
            memory = {name: process.memory_info() for name, process in processes.items()}
            self.samples.append(
                Sample(
                    self.progress,
                    {name: used / MIB for name, used in disk.items()},
                    {name: (info.rss - info.shared) / MIB for name, info in memory.items()},
                )
            )
            if len(self.samples) % 30 == 0:
                print(_progress_line(self), flush=True)


def _progress_line(soak: Soak) -> str:
    last = soak.samples[-1]
    disk = [round(mib) for mib in last.disk.values()]
    memory = [round(mib) for mib in last.memory.values()]
    troubles = f"{soak.leader_changes} {dict(soak.failures)} slowest {soak.slowest_s:.1f} s"
    return f"{last.progress:4.0%} {dict(soak.done)} disk {disk} memory {memory} {troubles}"


# --- the cluster ---------------------------------------------------------------------------------


@contextmanager
def volume(folder: Path) -> Iterator[None]:
    """Mount a new file system of 1 GiB."""
    folder.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1g,mode=700", "none", folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", folder], check=True)


@contextmanager
def cluster(root: Path, gateway_port: int) -> Iterator[Layout]:
    """Start a cluster as `dwcp up` does, with a volume for each member."""
    layout, lock = prepare(root / "cluster", load_manifest(MANIFEST))
    with ExitStack() as stack:
        for member in open_layout(layout.root)[1].members:
            stack.enter_context(volume(layout.volume(member.name)))
        request_port(layout, gateway_port)
        supervisor = control.start_detached(layout, lock)
        lock.release()
        stack.callback(control.down, layout)
        control.wait_available(layout, supervisor, 60)
        control.wait_gateway(layout, gateway_port)
        yield layout


# --- results -------------------------------------------------------------------------------------

Lines = dict[str, list[tuple[float, float]]]


def lines_of(samples: list[Sample], part: str) -> Lines:
    """The points of each line of the plot."""
    names = getattr(samples[0], part)
    return {
        name: [(sample.progress, getattr(sample, part)[name]) for sample in samples]
        for name in names
    }


def peaks(points: list[tuple[float, float]]) -> list[float]:
    """The highest value in each quarter of the run."""
    quarters: list[list[float]] = [[], [], [], []]
    for progress, mib in points:
        quarters[min(3, int(progress * 4))].append(mib)
    return [max(quarter) for quarter in quarters]


def plot(parts: dict[str, Lines]) -> str:
    """Draw one panel for each part, as SVG."""
    colours = ("#4c78a8", "#f58518", "#54a24b", "#e45756", "#79706e", "#b279a2")
    box = f'viewBox="0 0 760 {230 * len(parts)}" font-family="sans-serif" font-size="11"'
    svg = [f'<svg xmlns="http://www.w3.org/2000/svg" {box}>']
    svg.append('<rect width="100%" height="100%" fill="white"/>')
    for number, (title, lines) in enumerate(parts.items()):
        base = 230 * number + 200
        highest = max(mib for points in lines.values() for _, mib in points)
        top = 1024 if number == 0 else 100 * (int(highest) // 100 + 1)
        svg.append(f'<text x="50" y="{base - 180}" font-size="13">{title}, in MiB</text>')
        for step in range(5):
            x = 50 + 155 * step
            y = base - 42 * step
            svg.append(f'<path d="M50 {y}h620" stroke="#ddd"/>')
            svg.append(f'<text x="44" y="{y + 4}" text-anchor="end">{top * step // 4}</text>')
            svg.append(f'<text x="{x}" y="{base + 16}" text-anchor="middle">{25 * step}%</text>')
        for row, ((name, points), colour) in enumerate(zip(lines.items(), colours, strict=False)):
            columns: dict[int, float] = {}
            for progress, mib in points:  # the highest value for every other pixel
                x = 50 + 2 * round(310 * min(progress, 1))
                columns[x] = max(mib, columns.get(x, 0))
            path = " ".join(f"{x},{base - 168 * mib / top:.1f}" for x, mib in columns.items())
            svg.append(f'<polyline points="{path}" fill="none" stroke="{colour}"/>')
            svg.append(f'<text x="680" y="{base - 160 + 14 * row}" fill="{colour}">{name}</text>')
    return "\n".join([*svg, "</svg>", ""])


def report(soak: Soak, parts: dict[str, Lines], minutes: float) -> tuple[str, list[str]]:
    """The results as Markdown, and what is wrong."""
    done = soak.done
    problems = [f"{count} times: {what}" for what, count in soak.failures.items()]
    unplanned = {
        reason: count for reason, count in soak.leader_changes.items() if reason not in PLANNED
    }
    problems += [f"{count} changes of leader: {reason}" for reason, count in unplanned.items()]
    rows = ["| peak in MiB | first quarter | second | third | fourth |", "|---|---|---|---|---|"]
    for part, lines in parts.items():
        for name, points in lines.items():
            quarters = peaks(points)
            cells = " | ".join(f"{mib:.0f}" for mib in quarters)
            rows.append(f"| {part.lower()}, {name} | {cells} |")
            *_, third, fourth = quarters
            if fourth > third * (1 + GROWTH_MAX) + NOISE_MIB:
                problems.append(f"{part} of {name} is not flat")
    text = (
        f"{done['bytes'] / 1e9:.1f} GB of overwrites, {done['entries']:,} log entries and "
        f"{done['epochs']:,} epochs in {minutes:.0f} min, with {done['leases']:,} leases, "
        f"{done['events']:,} watched events and {done['edits']:,} edits of a document. "
        f"Of {done['writes']:,} writes, the slowest took {soak.slowest_s:.1f} s. "
        f"Failures: {sum(soak.failures.values())}. "
        f"Changes of leader that were not planned: {sum(unplanned.values())}. "
        f"{os.cpu_count()} cores, at commit {commit()}."
    )
    return "\n".join([text, "", *rows]), problems


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--plot", type=Path, help="draw disk and memory into this SVG file")
    options = parser.parse_args()
    root = Path(tempfile.mkdtemp(prefix="dwcp-soak-"))
    [port] = ports.choose(1)
    print(f"Files: {root}", flush=True)
    with cluster(root, port) as layout:
        soak = Soak(layout, port, options.scale)
        began_s = time.monotonic()
        with asyncio.Runner(loop_factory=EventLoop) as runner:
            runner.run(soak.run())
    parts = {part: lines_of(soak.samples, part.lower()) for part in ("Disk", "Memory")}
    text, problems = report(soak, parts, (time.monotonic() - began_s) / 60)
    print(text)
    if options.plot is not None:
        options.plot.write_text(plot(parts))
    if problems:
        sys.exit("\n".join(problems))
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
