"""`make` chooses a Python that has wheels, and names the libraries that it must compile."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.peers.packages import conda_with
from support.repository import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

NEWEST = "3.15"
(PREFERRED,) = re.findall(r"(?m)^WITH_WHEELS := (.*)", (ROOT / "Makefile").read_text())


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    ignored = shutil.ignore_patterns(".*", "build", "dist", "node_modules", "__pycache__")
    return shutil.copytree(ROOT, tmp_path / "checkout", ignore=ignored)


def make(checkout: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | variables
    for inherited in ("MAKEFLAGS", "PYTHON", "PYTHONPATH"):
        environment.pop(inherited, None)
    command = [shutil.which("make"), *arguments]
    return subprocess.run(
        command, cwd=checkout, env=environment, capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize("version", PREFERRED.split())
def test_the_preferred_pythons_have_all_wheels(version: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "uv", "pip", "install", "--system-certs", "--dry-run"]
    command += ["--only-binary=:all:", f"--python-version={version}", f"--target={tmp_path}"]
    command.append("--no-binary=yattag")  # pure Python, and only for `make mutants`
    for lock in sorted(ROOT.glob("tools/requirements*.txt")):
        subprocess.run([*command, "-r", lock], check=True)


def test_a_python_without_wheels_is_the_last_choice(checkout: Path, tmp_path: Path) -> None:
    (tmp_path / "python3").symlink_to(conda_with(f"python={NEWEST}") / "python")
    assert "python3 -m venv" in make(checkout, "--dry-run", "setup", PATH=str(tmp_path)).stdout
    (tmp_path / "python3.13").symlink_to(conda_with("python=3.13") / "python")
    assert "python3.13 -m venv" in make(checkout, "--dry-run", "setup", PATH=str(tmp_path)).stdout


def test_the_newest_python_runs_the_demo_and_loads_all_tests(checkout: Path) -> None:
    python = conda_with(f"python={NEWEST}") / "python"
    done = make(checkout, f"PYTHON={python}", "demo", "setup-dev")
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"found no wheel of lmdb for Python {NEWEST}" in done.stderr
    done = make(checkout, "test", PYTEST_ADDOPTS="--collect-only")
    assert done.returncode == 0, done.stdout + done.stderr
