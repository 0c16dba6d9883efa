"""The tests that assurance.md and growth.md name for their claims exist."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from dwcp_sim.page import between

pytestmark = pytest.mark.lint

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "design" / "assurance.md").read_text()
GROWTH = (ROOT / "docs" / "reference" / "growth.md").read_text()
NAMED = re.compile(r"`(tests/[\w/]+\.py)::(test_\w+)`")
ABSENT = "not there yet"
Function = ast.FunctionDef | ast.AsyncFunctionDef


def rows(name: str) -> list[list[str]]:
    """The cells of a table, without its header."""
    lines = [line for line in between(PAGE, name).splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines[2:]]


@cache
def defined_in(path: str) -> frozenset[str]:
    """The tests that a file defines."""
    tree = ast.parse((ROOT / path).read_text())
    return frozenset(node.name for node in ast.walk(tree) if isinstance(node, Function))


def named() -> Iterator[tuple[str, str]]:
    for match in NAMED.finditer(PAGE + GROWTH):
        yield match[1], match[2]


def test_every_named_test_exists() -> None:
    missing = [
        f"{path}::{test}"
        for path, test in named()
        if not (ROOT / path).is_file() or test not in defined_in(path)
    ]
    assert not missing, f"the documentation names tests that are not there: {missing}"


@pytest.mark.parametrize("table", ["promises", "flaws"])
def test_every_row_names_a_test_or_says_what_is_absent(table: str) -> None:
    table_rows = rows(table)
    for cells in table_rows:
        assert NAMED.search(cells[-1]) or ABSENT in cells[-1], cells
    absent = [cells[0] for cells in table_rows if ABSENT in cells[-1]]
    print(f"{table}: {len(table_rows)} rows, {len(absent)} say what is not there yet: {absent}")


def test_every_row_about_growth_names_a_test() -> None:
    lines = [line for line in GROWTH.splitlines() if line.startswith("| ")]
    assert lines
    assert [row for row in lines if not (NAMED.search(row) or row.endswith("| test |"))] == []


def test_the_table_lists_all_twenty_flaws() -> None:
    assert [cells[0] for cells in rows("flaws")] == [str(number) for number in range(1, 21)]
