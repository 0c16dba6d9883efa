"""Measures what could grow, decides whether it still does, and draws it."""

import heapq
import json
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil
from prometheus_client.parser import text_string_to_metric_families

from dwcp_protocol.cluster.backup import BackupImage, parts_of
from support.pages import DOCS
from year.cluster import QUOTA_BYTES, Cluster

PAGES: Final = ("reference/limits.md", "design/growth.md")
KIB: Final = 2**10
MIB: Final = 2**20
Points = list[tuple[int, float]]
"""A value for each day on which it was measured."""


class Rule(NamedTuple):
    """A measure is level if its last quarter exceeds its third by at most `noise` and `share`.

    A minimum is compared with the second quarter instead, if that is higher.
    It may grow up to `limit` if one of `PAGES` explains that. `reason` quotes the page.
    """

    unit: str
    noise: float
    share: float = 0.02
    summary: Callable[[Iterable[float]], float] = max
    reason: str = ""
    limit: float = 0


def second_highest(values: Iterable[float]) -> float:
    """One day's point may catch a login, which takes 16 MiB for a moment."""
    return min(heapq.nlargest(2, values))


MEMORY: Final = Rule("MiB", 1, summary=second_highest)
SIZE: Final = Rule("KiB", 16, 0.05)
COUNT: Final = Rule("", 8)
TIME: Final = Rule("s", 0.1, 0.25, statistics.median)
RECORDS: Final = "adds an epoch record"
SHARES: Final = "their shares of the volume"
RULES: Final = {
    "memory of the oldest member": MEMORY,
    "memory of the gateway": MEMORY,
    "memory of the supervisor": MEMORY,
    "open files and threads": COUNT._replace(noise=32),
    "series of metrics": COUNT._replace(noise=32),
    "the store": SIZE._replace(summary=statistics.median),  # an import doubles it for a day
    "all documents": SIZE._replace(share=0.15),  # their edits pile up until each compaction
    # While a member is away, images keep old sessions, and the next compaction drops them.
    "the documents' images": SIZE._replace(noise=3, summary=min),
    "a member's state": SIZE._replace(reason=SHARES, limit=QUOTA_BYTES / KIB),
    "a member's log": SIZE._replace(reason=SHARES, limit=26 * KIB),
    "a member's other files": SIZE._replace(reason=SHARES, limit=24 * KIB),
    "the largest text log": SIZE._replace(reason="8 MiB for each process", limit=16 * KIB),
    "files of the cluster": COUNT._replace(noise=32),
    "epoch records": SIZE._replace(reason=RECORDS, limit=400),
    "a device's files": SIZE._replace(reason=RECORDS, limit=600),
    "the status": SIZE._replace(noise=0.5),
    "all backups": SIZE._replace(reason="Each backup contains them", limit=14 * KIB),
    "the audit archive": SIZE._replace(reason="keeps every row", limit=QUOTA_BYTES / KIB),
    "a member's start": TIME,
    "a device's start": TIME._replace(noise=0.002, share=0.1, reason="verifies them", limit=0.3),
    "a backup": TIME,
    "a run of the archive": TIME,
}


def size_kib(*paths: Path) -> float:
    """The space that these files and folders take. A file may disappear meanwhile."""
    size_bytes = 0
    for path in paths:
        for file in (path, *path.rglob("*")):
            with suppress(FileNotFoundError):
                details = file.stat()
                size_bytes += min(details.st_size, details.st_blocks * 512)
    return size_bytes / KIB


def images_kib(backup: Path) -> float:
    """What the compactions have left of the documents in this backup."""
    parts = parts_of([backup.read_bytes()])
    return sum(len(part.data) for part in parts if isinstance(part, BackupImage)) / KIB


class Growth:
    """The points of each measure in `RULES`."""

    def __init__(self, cluster: Cluster) -> None:
        self.points: dict[str, Points] = defaultdict(list)
        self._cluster = cluster
        layout = cluster.layout
        self._processes = {  # if one of these ends, so does the year
            "oldest member": cluster.process(cluster.veteran),
            "gateway": psutil.Process(json.loads(layout.gateway_file.read_bytes())["pid"]),
            "supervisor": psutil.Process(json.loads(layout.supervisor_file.read_bytes())["pid"]),
        }

    def measure(self, day: int, metrics_page: str) -> None:
        """Add a point to each measure but the times. The page is that of the oldest member."""
        values = self._of_processes() | self._of_files()
        families = text_string_to_metric_families(metrics_page)
        samples = [sample for family in families for sample in family.samples]
        metrics = {sample.name: sample.value for sample in samples}
        values["series of metrics"] = len(samples)
        values["the store"] = metrics["dwcp_store_size_bytes"] / KIB
        values["all documents"] = metrics["dwcp_documents_size_bytes"] / KIB
        for name, value in values.items():
            self.points[name].append((day, value))

    def _of_processes(self) -> dict[str, float]:
        values: dict[str, float] = defaultdict(float)
        for name, process in self._processes.items():
            memory = process.memory_info()
            values[f"memory of the {name}"] = (memory.rss - memory.shared) / MIB
            values["open files and threads"] += process.num_fds() + process.num_threads()
        return values

    def _of_files(self) -> dict[str, float]:
        cluster = self._cluster
        layout = cluster.layout
        volume = layout.volume(cluster.veteran)
        others = [path for path in volume.iterdir() if path.name not in ("state", "wal")]
        text_logs = [layout.supervisor_log, *(layout.root / "logs").iterdir()]
        return {
            "a member's state": size_kib(volume / "state"),
            "a member's log": size_kib(volume / "wal"),
            "a member's other files": size_kib(*others),
            "the largest text log": max(map(size_kib, text_logs)),
            "files of the cluster": len(list(layout.root.rglob("*"))),
            "epoch records": size_kib(layout.epochs),
            "a device's files": size_kib(min(cluster.devices.iterdir())),
            "the status": size_kib(layout.status),
            "all backups": size_kib(cluster.backups),
            "the documents' images": images_kib(max(cluster.backups.glob("*.dwcpbackup"))),
            "the audit archive": size_kib(cluster.archive),
        }


def quarters(points: Points, rule: Rule, days: int) -> list[float]:
    """One figure for each quarter of the run. A short run may have no point in a quarter."""
    values: list[list[float]] = [[], [], [], []]
    for day, value in points:
        values[min(3, 4 * day // days)].append(value)
    return [rule.summary(quarter or [0]) for quarter in values]


def judge(points: dict[str, Points], days: int) -> tuple[list[str], list[str]]:
    """The rows of a table, and the problems."""
    page = "".join((DOCS / name).read_text() for name in PAGES)
    rows = ["| | first quarter | second | third | fourth | |", "|---|---|---|---|---|---|"]
    problems = []
    for name, rule in RULES.items():
        figures = quarters(points[name], rule, days)
        _, second, third, fourth = figures
        # A short dip can lower a minimum. The return to the usual level is no growth.
        before = max(second, third) if rule.summary is min else third
        if fourth <= before * (1 + rule.share) + rule.noise:
            verdict = "level"
        elif rule.reason and rule.reason in page and fourth <= rule.limit:
            verdict = "grows as documented"
        else:
            verdict = "GROWS"
            problems.append(f"still grows: {name}, from {third:.1f} to {fourth:.1f} {rule.unit}")
        digits = 0 if fourth >= 100 or not rule.unit else 1 + (fourth < 1)
        cells = " | ".join(f"{figure:,.{digits}f}" for figure in figures)
        label = f"{name}, in {rule.unit}" if rule.unit else name
        rows.append(f"| {label} | {cells} | {verdict} |")
    return rows, problems


PANELS: Final = {
    "Memory, in MiB": [name for name, rule in RULES.items() if rule is MEMORY],
    "Data, in KiB": ["the store", "all documents", "epoch records", "a device's files"],
    "Files, in KiB": ["a member's state", "a member's log", "all backups", "the audit archive"],
    "Time, in s": [name for name, rule in RULES.items() if rule.unit == TIME.unit],
}
COLORS: Final = ("#4c78a8", "#f58518", "#54a24b", "#e45756")
LEFT: Final = 60
WIDTH: Final = 560
HEIGHT: Final = 120
PANEL_HEIGHT: Final = 175


def plot(points: dict[str, Points], days: int) -> str:
    """Draw each panel over the days, as SVG."""
    box = f"0 0 {LEFT + WIDTH + 170} {PANEL_HEIGHT * len(PANELS)}"
    font = 'font-family="sans-serif" font-size="11"'
    svg = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="{box}" {font}>',
        '<rect width="100%" height="100%" fill="white"/>',
    ]
    for number, (title, names) in enumerate(PANELS.items()):
        svg.append(f'<g transform="translate({LEFT} {PANEL_HEIGHT * number + 30})">')
        svg.append(f'<text y="-12" font-size="13">{title}</text>')
        svg += _panel({name: points[name] for name in names}, days)
        svg.append("</g>")
    return "\n".join([*svg, "</svg>", ""])


def _panel(lines: dict[str, Points], days: int) -> list[str]:
    highest = max(value for points in lines.values() for _, value in points)
    steps = (digit * 10**power for power in range(9) for digit in (1, 2, 3, 5, 8))
    step = next(step for step in steps if 4 * step >= highest)
    svg = []
    for tick in range(5):
        x = WIDTH * tick // 4
        y = HEIGHT - HEIGHT * tick // 4
        svg.append(f'<path d="M0 {y}h{WIDTH}" stroke="#ddd"/>')
        svg.append(f'<text x="-6" y="{y + 4}" text-anchor="end">{step * tick:,}</text>')
        svg.append(
            f'<text x="{x}" y="{HEIGHT + 15}" text-anchor="middle">day {days * tick // 4}</text>'
        )
    for row, ((name, points), color) in enumerate(zip(lines.items(), COLORS, strict=False)):
        path = " ".join(
            f"{WIDTH * day / days:.0f},{HEIGHT - HEIGHT * value / step / 4:.0f}"
            for day, value in points
        )
        svg.append(f'<polyline points="{path}" fill="none" stroke="{color}"/>')
        svg.append(f'<text x="{WIDTH + 10}" y="{10 + 14 * row}" fill="{color}">{name}</text>')
    return svg
