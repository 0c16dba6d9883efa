"""Generates the figures of the pages from the data files. Nobody types them in."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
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
NOT_MEASURED: Final = "Not measured yet."
PYTHON_PUTS: Final = "python-puts"
LARGE: Final = ("pages", "delete", "revoke", "compact")
GOAL_PER_SECOND: Final = 10_000
GOAL_P99_MS: Final = 100

Run = Mapping[str, Any]
"""The content of one data file."""
Runs = Mapping[str, Run]


def generated(root: Path, runs: Runs) -> dict[Path, str]:
    """What each file with figures must contain."""
    # The performance page gets only this data file, so it cannot mix runs or commits.
    run, shown = runs.get("etcd"), {"expect": _expect, "loads": _loads, "large": _large}
    blocks: dict[str, dict[str, Iterable[str]]] = {
        PERFORMANCE: {name: lines(run) if run else () for name, lines in shown.items()},
        "README.md": {"figures": _summary(run) if run else ()},
        "docs/reference/sizing.md": {"cpu": _cpu(runs)},
        "benchmarks/README.md": {"results": _results(runs)},
    }
    files = {}
    for name, parts in blocks.items():
        text = (root / name).read_text()
        for block, lines in parts.items():
            text = rewritten(text, block, "\n".join(lines) or NOT_MEASURED)
        files[root / name] = text
    return files


def mark_row(mark: Mapping[str, Any]) -> str:
    """A figure beside its target, for the terminal."""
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
    return f"{run['date']}, commit {run['commit']}, {run['cores']} cores, Python {run['python']}"


def _values(run: Run, field: str, **where: object) -> list[float]:
    """A field in each round, of the figures with these properties."""
    return [one[field] for one in run["figures"] if where.items() <= one.items()]


def _median(run: Run, field: str, **where: object) -> float:
    return median(_values(run, field, **where))


def _has_failed(run: Run, case: str) -> bool:
    return any(_values(run, "failed", case=case))


def _both(run: Run, case: str, field: str, form: str, factor: float = 1) -> str:
    """The medians of DWCP and etcd, or nothing if the case does not measure this field."""
    both = [_median(run, field, system=name, case=case) for name in (GATEWAY, ETCD)]
    return " / ".join(format(one * factor, form) for one in both) if any(both) else ""


def _ratio(run: Run, case: str) -> str:
    """The ratio of a case's processor times."""
    if _has_failed(run, case):
        return "calls failed"
    rounds = (_values(run, "cpu_s", system=name, case=case) for name in (GATEWAY, ETCD))
    return f"{median(ours / theirs for ours, theirs in zip(*rounds, strict=True)):.2f}"


def _summary(run: Run) -> Iterator[str]:
    yield from _head(f"on one machine with {run['cores']} cores", "DWCP", "etcd")
    for words, case, field, form in (
        ("a single write", "lone", "p50_ms", "{:.1f} ms"),
        (run["cases"]["puts"][0], "puts", "per_second", "{:,.0f} a second"),
        (run["cases"]["pages"][0], "pages", "seconds", "{:.2f} s"),
    ):
        both = (_median(run, field, system=name, case=case) for name in (GATEWAY, ETCD))
        failed = " (calls failed)" if _has_failed(run, case) else ""
        yield _row(words + failed, *map(form.format, both))


def _expect(run: Run) -> Iterator[str]:
    ours, theirs = (_median(run, "p50_ms", system=name, case="lone") for name in (GATEWAY, ETCD))
    yield f"- **A single write** takes {ours:.1f} ms. With etcd, it takes {theirs:.1f} ms."
    yield (
        f"- **Our goal in one data center** is {GOAL_PER_SECOND:,} operations a second, "
        f"99% of them under {GOAL_P99_MS} ms."
    )
    for case, way in (("puts", "through the gateway"), (PYTHON_PUTS, "with the Python client")):
        rate, ms = (
            _median(run, one, system=GATEWAY, case=case) for one in ("per_second", "p99_ms")
        )
        failed = ", and calls failed" if _has_failed(run, case) else ""
        is_reached = rate >= GOAL_PER_SECOND and ms < GOAL_P99_MS and not failed
        yield (
            f"  It was {'reached' if is_reached else 'not reached'} {way}: "
            f"{rate:,.0f} puts a second, 99% of them within {ms:.0f} ms{failed}."
        )
    yield ""
    yield f"All figures on this page are from one run: {_source(run)}."
    yield f"The stores took turns. Each figure and ratio is the median of {run['rounds']} rounds."


def _loads(run: Run) -> Iterator[str]:
    yield from _head("load", "processor time", "ratio", "operations/s", "p99 latency, ms")
    for case, (words, _) in run["cases"].items():
        if case not in (*LARGE, PYTHON_PUTS):
            form, factor, unit = (".3f", 1, "cores") if case == "idle" else (",.0f", 1e6, "µs")
            cost = f"{_both(run, case, 'cpu_s', form, factor)} {unit}"
            speed = _both(run, case, "per_second", ",.0f"), _both(run, case, "p99_ms", ",.1f")
            yield _row(words, cost, _ratio(run, case), *speed)


def _large(run: Run) -> Iterator[str]:
    waits = "the caller waits, s", "another client's slowest write, s"
    yield from _head("work", "processor time, s", "ratio", *waits)
    for case in LARGE:
        cost, *waits_s = (
            _both(run, case, one, ".2f") for one in ("cpu_s", "seconds", "slowest_write_s")
        )
        yield _row(run["cases"][case][0], cost, _ratio(run, case), *waits_s)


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


def _results(runs: Runs) -> Iterator[str]:
    for part, run in runs.items():
        keys = f", puts on {run['keys']:,} keys" if "keys" in run else ""
        yield from (f"**{part}** ([data](results/{part}.json); {_source(run)}{keys})", "")
        yield from _head("what", "measured")
        for figure in run["marks"]:
            value = figure["measured"]
            yield _row(figure["what"], "failed" if value is None else f"{round(value, 3):,g}")
        yield ""
