"""The published figures are those of the data files in benchmarks/results."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

pytestmark = pytest.mark.lint

ROOT = Path(__file__).resolve().parent.parent


@pytest.fixture
def results(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    return import_module("compare.results")


def stale(results: ModuleType, runs: dict[str, Any]) -> set[str]:
    files = results.page.generated(ROOT, runs)
    return {path.name for path, text in files.items() if path.read_text() != text}


def test_the_pages_show_the_data_files(results: ModuleType) -> None:
    assert not stale(results, results.load()), "PYTHONPATH=benchmarks python -m compare.results"


def test_a_page_that_is_older_than_its_data_is_noticed(results: ModuleType) -> None:
    runs = results.load()
    for figure in runs["puts"]["figures"]:
        figure["ops_per_second"] *= 2
    runs["puts"]["marks"][0]["measured"] = 1234
    assert stale(results, runs) == {"performance.md", "performance.svg", "README.md"}


@pytest.mark.parametrize(
    ("measured", "bound", "reached"),
    [
        (2, "at most", "yes"),
        (2.001, "at most", "no"),
        (1, "at least", "no"),
        (None, "at most", "no"),
    ],
)
def test_a_mark_is_reached_only_within_its_bound(
    results: ModuleType, measured: float | None, bound: str, reached: str
) -> None:
    assert results.Mark("work", measured, bound, 2).row().endswith(f"| {reached} |")
