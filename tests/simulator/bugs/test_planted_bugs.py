"""Tests the checkers: each bug planted in the engine must be caught within its seeds."""

from __future__ import annotations

import importlib
import inspect
import pkgutil
import re
from dataclasses import replace
from pathlib import Path

import pytest

import dwcp_sim
from dwcp_replica.consensus.log.certificates import Membership
from dwcp_sim.bugs.bug_hunt import HuntResult, hunt, planted, write_table
from dwcp_sim.bugs.planted_bugs import PLANTED
from dwcp_sim.page import between, marks
from dwcp_sim.run import simulate

RESULTS = Path(__file__).resolve().parents[3] / "docs" / "design" / "test-results.md"


def recorded_seed(name: str) -> int:
    """The seed that exposed a bug in the last recorded search."""
    row = re.search(rf"\| {re.escape(name)} \| yes \| (\d+) \|", RESULTS.read_text())
    return 1 if row is None else int(row[1])


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", PLANTED)
def test_a_planted_bug_is_caught(name: str) -> None:
    """Search all of the bug's seeds, but begin with the one that exposed it last time."""
    first_seed = recorded_seed(name)
    result = hunt(PLANTED[name], first_seed=first_seed)
    if first_seed > 1 and not result.failure:
        result = hunt(replace(PLANTED[name], seeds_max=first_seed - 1))
    print(f"replay: dwcp sim planted --only {name}")
    assert result.caught, f"{name} ({PLANTED[name].description}): {result.failure or 'not caught'}"


@pytest.mark.lint
def test_every_planted_bug_has_a_description() -> None:
    assert len(PLANTED) >= 20
    assert all(bug.description for bug in PLANTED.values())


@pytest.mark.lint
def test_every_function_that_plants_a_bug_is_listed() -> None:
    """A public function that takes Patches plants a bug, and must be listed in a table."""
    listed = {bug.plant for bug in PLANTED.values()}
    plants = []
    for info in pkgutil.walk_packages(dwcp_sim.__path__, f"{dwcp_sim.__name__}."):
        module = importlib.import_module(info.name)
        for name, function in inspect.getmembers(module, inspect.isfunction):
            is_public = function.__module__ == info.name and not name.startswith("_")
            parameters = inspect.signature(function).parameters.values()
            if is_public and [str(parameter.annotation) for parameter in parameters] == ["Patches"]:
                plants.append(function)
    assert set(plants) == listed, "add new ones to a list that planted_bugs.PLANTED joins"


@pytest.mark.thorough
def test_every_planted_bug_patches_names_that_exist() -> None:
    """If you rename a function, rename it in the planted bugs that patch it, too."""
    for bug in PLANTED.values():
        with planted(bug):
            pass
    assert simulate(3).operations == 20, "all patches are undone"


def test_a_planted_bug_is_removed_afterwards() -> None:
    before = Membership.quorum
    with planted(PLANTED["quorum-2f"]):
        assert Membership.quorum is not before
    assert Membership.quorum is before


def test_a_patch_that_no_longer_fits_the_engine_does_not_count_as_caught() -> None:
    broken = PLANTED["quorum-2f"]

    def ill_fitting(patches: object) -> None:
        patches.set(Membership, "quorum", property(lambda self: self.no_such_thing))  # type: ignore[attr-defined]

    result = hunt(replace(broken, plant=ill_fitting, seeds_max=1))
    assert not result.caught
    assert "AttributeError" in result.failure


def test_the_table_is_written_between_its_marks() -> None:
    rows = [
        HuntResult("one", caught=True, seeds=3, seconds=1.25, failure="Violation: a|b"),
        HuntResult("two", caught=False, seeds=9, seconds=0.0, failure=""),
    ]
    begin, end = marks("planted")
    page = write_table(f"before\n{begin}\nold\n{end}\nafter\n", rows, "abc1234")
    assert "| one | yes | 3 | 1.2 | Violation: a/b |" in page
    assert "| two | **no** | 9 | 0.0 |  |" in page
    assert "abc1234" in page
    assert "old" not in page
    assert page.startswith("before\n")
    assert page.endswith("after\n")


def test_updating_some_rows_keeps_the_others() -> None:
    begin, end = marks("planted")
    first = [
        HuntResult("one", caught=True, seeds=3, seconds=1.0, failure="a"),
        HuntResult("two", caught=True, seeds=1, seconds=2.0, failure="b"),
    ]
    page = write_table(f"{begin}\n{end}\n", first, "abc1234")
    again = [HuntResult("two", caught=True, seeds=5, seconds=4.0, failure="c")]
    page = write_table(page, again, "def5678", add=True)
    assert "2 of 2 bugs were caught, in 5 s on one core; the last run was at commit def5678" in page
    assert "| one | yes | 3 | 1.0 | a |" in page
    assert "| two | yes | 5 | 4.0 | c |" in page
    assert "| two | yes | 1 |" not in page


def test_a_page_without_marks_says_which_to_add() -> None:
    with pytest.raises(ValueError, match=r"<!-- planted:begin -->"):
        write_table("a page\n", [], "abc1234")


@pytest.mark.lint
def test_the_page_lists_every_planted_bug() -> None:
    table = between(RESULTS.read_text(), "planted")
    missing = [name for name in PLANTED if f"| {name} | yes |" not in table]
    assert not missing, "regenerate it: dwcp sim planted --write docs/design/test-results.md"
