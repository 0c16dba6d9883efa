"""Generates the figures of the pages, and the plot, from the data files. Nobody types them in."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final

from dwcp_sim.page import rewritten

GATEWAY: Final = "DWCP gateway"
DATACENTER: Final = "DWCP Datacenter"
INTERNET: Final = "DWCP Internet"
ETCD: Final = "etcd"
COMET: Final = "CometBFT"
REPLICAS: Final = 4
PERFORMANCE: Final = "docs/reference/performance.md"
PLOT: Final = "docs/reference/performance.svg"
NOT_MEASURED: Final = "Not measured yet."
_COLOURS: Final = {GATEWAY: "#2b6cb0", ETCD: "#a0aec0"}

Run = Mapping[str, Any]
"""The content of one data file."""
Runs = Mapping[str, Run]


def generated(root: Path, runs: Runs) -> dict[Path, str]:
    """What each file with figures must contain."""
    blocks: dict[str, dict[str, Callable[[Runs], Iterable[str]]]] = {
        PERFORMANCE: {"expect": _expect, "puts": _puts, "large": _large, "others": _others},
        "docs/reference/sizing.md": {"cpu": _cpu},
        "benchmarks/README.md": {"marks": _marks},
    }
    files = {root / PLOT: _plot(runs["puts"])}
    for name, parts in blocks.items():
        text = (root / name).read_text()
        for block, lines in parts.items():
            text = rewritten(text, block, "\n".join(lines(runs)) or NOT_MEASURED)
        files[root / name] = text
    return files


def mark_row(mark: Mapping[str, Any]) -> str:
    """A mark as a row of a table."""
    measured, bound, target = mark["measured"], mark["bound"], mark["target"]
    if measured is None:
        return _row(mark["what"], "failed", f"{bound} {target:,g}", "no")
    is_reached = measured <= target if bound == "at most" else measured >= target
    shown = f"{round(measured, 3):,g}"
    return _row(mark["what"], shown, f"{bound} {target:,g}", "yes" if is_reached else "no")


def _row(*cells: object) -> str:
    return f"| {' | '.join(map(str, cells))} |"


def _head(*cells: str) -> list[str]:
    return [_row(*cells), "|" + "---|" * len(cells)]


def _source(run: Run) -> str:
    return f"{run['date']}, commit {run['commit']}, {run['cores']} cores"


def _values(run: Run, field: str, **where: object) -> list[float]:
    """A field in each round, of the figures with these properties."""
    return [one[field] for one in run["figures"] if where.items() <= one.items()]


def _median(run: Run, field: str, **where: object) -> float:
    return median(_values(run, field, **where))


def _ratio(run: Run, field: str, ours: str, theirs: str, **where: object) -> float:
    """The ratio of two medians, so that a reader can check it against the tables."""
    return _median(run, field, system=ours, **where) / _median(run, field, system=theirs, **where)


def _loads(run: Run) -> list[dict[str, Any]]:
    """The loads that have a result for both systems."""
    systems: dict[tuple[str, int], set[str]] = {}
    for one in run["figures"]:
        systems.setdefault((one["load"], one["clients"]), set()).add(one["system"])
    return [{"load": load, "clients": n} for (load, n), both in systems.items() if len(both) == 2]


def _span(ratios: Sequence[float]) -> str:
    low, high = f"{min(ratios):.1f}", f"{max(ratios):.1f}"
    return low if low == high else f"{low} to {high}"


def _expect(runs: Runs) -> Iterator[str]:
    puts = runs["puts"]
    lone, *many = _loads(puts)
    ours, theirs = (_median(puts, "p50_ms", system=name, **lone) for name in (GATEWAY, ETCD))
    yield f"- **A single write** takes {ours:.1f} ms. With etcd, it takes {theirs:.1f} ms."
    rates = [_ratio(puts, "ops_per_second", GATEWAY, ETCD, **load) for load in many]
    most = max(_median(puts, "ops_per_second", system=GATEWAY, **load) for load in many)
    yield (
        f"- **Many clients** together write up to {round(most, -2):,.0f} keys per second. "
        f"With {many[0]['clients']} clients or more, DWCP has {_span(rates)} times etcd's rate."
    )
    for part, words in (("lists", "Large lists"), ("deletes", "Large deletes")):
        if (run := runs.get(part)) is not None:
            cases = [case for case in run["cases"] if case not in ("progress", "compact")]
            costs = [_ratio(run, "cpu_s", GATEWAY, ETCD, case=case) for case in cases]
            waits_s = (_values(run, "slowest_write_s", system=GATEWAY, case=one) for one in cases)
            yield (
                f"- **{words}** need {_span(costs)} times etcd's processor time. "
                f"In the worst round, another write took {max(map(max, waits_s)):.2f} s."
            )
            if "compact" in run["cases"]:
                cost = _ratio(run, "cpu_s", GATEWAY, ETCD, case="compact")
                yield f"- **Compacting** these keys needs {cost:.1f} times etcd's processor time."


def _puts(runs: Runs) -> Iterator[str]:
    run = runs["puts"]
    yield f"Values of 256 bytes on {run['keys']:,} keys ({_source(run)})."
    yield ""
    yield from _head(
        "clients", "DWCP, writes/s", "etcd, writes/s", "DWCP, p50 / p99 ms", "etcd, p50 / p99 ms"
    )
    for load in _loads(run):
        rates, times = [], []
        for system in (GATEWAY, ETCD):
            rates.append(f"{_median(run, 'ops_per_second', system=system, **load):,.0f}")
            both = (_median(run, field, system=system, **load) for field in ("p50_ms", "p99_ms"))
            times.append(" / ".join(f"{ms:.1f}" for ms in both))
        yield _row(f"{load['clients']:,}", *rates, *times)


def _large(runs: Runs) -> Iterator[str]:
    measured = [runs[part] for part in ("lists", "deletes") if part in runs]
    if not measured:
        return
    sources = "; ".join(dict.fromkeys(map(_source, measured)))
    yield f"Each cell shows the medians of DWCP / etcd, in seconds ({sources})."
    yield ""
    yield from _head(
        "work",
        "the caller waits",
        "processor time of all servers",
        "another client's slowest write",
    )
    for run in measured:
        for case, words in run["cases"].items():
            cells = []
            for field in ("seconds", "cpu_s", "slowest_write_s"):
                both = [_median(run, field, system=name, case=case) for name in (GATEWAY, ETCD)]
                cells.append(
                    " / ".join(f"{one:.4f}" if one < 0.01 else f"{one:.2f}" for one in both)
                )
            if case == "progress":  # its processor time is that of the writes between the requests
                cells[1:] = "", ""
            failed = sum(_values(run, "failed", system=GATEWAY, case=case))
            yield _row(f"{words} ({failed} calls failed)" if failed else words, *cells)


def _others(runs: Runs) -> Iterator[str]:
    yield from _head("DWCP is used through", "load", "clients", "rate", "measured with")
    for part, way, ours, theirs in (
        ("reads", "the gateway", GATEWAY, ETCD),
        ("python", "the Python client", DATACENTER, ETCD),
        ("cometbft", "the Python client, with PBFT", INTERNET, COMET),
    ):
        run = runs[part]
        for load in _loads(run):
            if "watchers" not in load["load"]:
                rate = f"{_ratio(run, 'ops_per_second', ours, theirs, **load):.1f} times {theirs}'s"
                source = f"commit {run['commit']}, {run['keys']:,} keys"
                yield _row(way, load["load"], f"{load['clients']:,}", rate, source)


def _cpu(runs: Runs) -> Iterator[str]:
    run = runs["python"]
    yield from _head("load", "CPU")
    for words, load, clients in (
        ("one client that writes one key after the other", "puts", 1),
        ("256 callers that share one client", "puts", 256),
    ):
        where = {"system": DATACENTER, "load": load, "clients": clients}
        rate, cost = (_median(run, one, **where) for one in ("ops_per_second", "cpu_s_per_1000"))
        yield _row(words, f"{round(rate * cost / REPLICAS, -1):.0f}m")


def _marks(runs: Runs) -> Iterator[str]:
    for part, run in runs.items():
        keys = f", puts on {run['keys']:,} keys" if "keys" in run else ""
        yield from (f"**{part}** ([data](results/{part}.json); {_source(run)}{keys})", "")
        yield from _head("what", "measured", "mark", "reached")
        yield from (*map(mark_row, run["marks"]), "")


def _plot(run: Run) -> str:
    """Writes per second by the number of clients, as bars."""
    left, width, bar, gap, top = 100, 400, 18, 12, 36
    loads = _loads(run)
    rates = [
        [_median(run, "ops_per_second", system=system, **load) for system in _COLOURS]
        for load in loads
    ]
    most, height = max(map(max, rates)), top + len(loads) * (2 * bar + gap)
    size = f'width="{left + width + 110}" height="{height}"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">',
        '<rect width="100%" height="100%" fill="white"/>',
        '<text x="8" y="20" font-weight="bold">Writes per second through etcd\'s API</text>',
    ]
    for number, (load, both) in enumerate(zip(loads, rates, strict=True)):
        y, clients = top + number * (2 * bar + gap), load["clients"]
        label = f"{clients:,} client{'s' * (clients > 1)}"
        parts.append(f'<text x="{left - 8}" y="{y + bar + 3}" text-anchor="end">{label}</text>')
        for (system, colour), rate in zip(_COLOURS.items(), both, strict=True):
            length, text = max(1, round(rate / most * width)), f"{system.split()[0]} {rate:,.0f}"
            parts += [
                f'<rect x="{left}" y="{y}" width="{length}" height="{bar - 2}" fill="{colour}"/>',
                f'<text x="{left + length + 6}" y="{y + 12}">{text}</text>',
            ]
            y += bar
    return "\n".join([*parts, "</svg>", ""])
