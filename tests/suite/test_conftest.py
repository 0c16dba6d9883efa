"""What conftest.py does for every run of the tests."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
LEAK = """
import gc, socket

def test_fails():
    cycle = [socket.socket()]
    cycle.append(cycle)
    assert False

def test_passes():
    gc.collect()
"""
SLOW = """
import pytest

@pytest.mark.slow
def test_slow(): ...
"""

pytestmark = pytest.mark.slow


def run_pytest(folder: Path, source: str, *arguments: str) -> str:
    (folder / "tests").mkdir()
    (folder / "tests/test_a.py").write_text(source)
    shutil.copy(TESTS / "conftest.py", folder / "tests")
    shutil.copy(TESTS.parent / "pyproject.toml", folder)
    return subprocess.run(
        [sys.executable, "-m", "pytest", *arguments],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(TESTS)},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    ).stdout


def test_the_leftovers_of_a_failed_test_fail_no_other(tmp_path: Path) -> None:
    assert "1 failed, 1 passed in" in run_pytest(tmp_path, LEAK)


@pytest.mark.parametrize("arguments", [(), ("-m", "slow"), ("tests/test_a.py",)])
def test_slow_tests_run_only_on_request(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    assert ("1 passed" if arguments else "1 deselected") in run_pytest(tmp_path, SLOW, *arguments)
