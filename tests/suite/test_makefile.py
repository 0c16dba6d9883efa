"""The Makefile copes with what it finds on a user's machine."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tools.commands import ROOT


def make(folder: Path, *arguments: str, code: int = 0, **variables: str) -> str:
    (folder / "Makefile").write_bytes((ROOT / "Makefile").read_bytes())
    own = {"MAKEFLAGS": "", "PYTHON": shlex.quote(sys.executable), **variables}
    done = subprocess.run(
        ["make", *arguments], cwd=folder, env=os.environ | own, capture_output=True, check=False
    )
    assert done.returncode == code, done
    return done.stdout.decode()


@pytest.mark.slow
def test_an_environment_without_pip_keeps_its_files(tmp_path: Path) -> None:
    venv.create(tmp_path / ".venv", symlinks=True)
    (tmp_path / ".venv/mine").touch()
    make(tmp_path, ".venv/bin/pip")
    assert (tmp_path / ".venv/bin/pip").exists()
    assert (tmp_path / ".venv/mine").exists()


def test_the_environment_of_another_checkout_is_refused(tmp_path: Path) -> None:
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/pip").touch()
    (tmp_path / ".venv/.checkout").write_bytes(bytes(tmp_path))
    make(tmp_path, ".venv/bin/pip")
    (tmp_path / ".venv/.checkout").write_bytes(bytes(ROOT))
    assert "rm -r .venv" in make(tmp_path, "demo", code=2)


def test_every_described_target_is_listed(tmp_path: Path) -> None:
    described = re.findall(r"^(\S+):.* ## ", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert re.findall(r"^  (\S+)", make(tmp_path), re.MULTILINE) == described


def test_deploy_ignores_an_image_in_the_environment(tmp_path: Path) -> None:
    show = "PYTHON=sh -c 'printenv IMAGE' --"
    assert "shop/web" not in make(tmp_path, "deploy", show, IMAGE="shop/web")
    assert "mine/dwcp" in make(tmp_path, "deploy", show, "IMAGE=mine/dwcp", IMAGE="shop/web")
