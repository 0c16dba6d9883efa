"""Gets the release before this one from the git history, for tests that upgrade from it."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import NamedTuple

from support.freeze import FROZEN
from tools.commands import run
from tools.release import project_version


class Release(NamedTuple):
    version: str
    cluster_version: int
    commit: str


def previous_release() -> Release:
    """The newest frozen release whose version is not that of the working tree."""
    for cluster_version, commit in sorted(FROZEN.items(), reverse=True):
        pyproject = tomllib.loads(run("git", "show", f"{commit}:pyproject.toml"))
        version = pyproject["project"]["version"]
        if version != project_version():
            return Release(version, cluster_version, commit)
    raise AssertionError("FROZEN lists no earlier release")


def check_out(commit: str, folder: Path, *paths: str) -> None:
    """Write these paths of a commit, or all of its files, into an existing folder."""
    archive = folder / "source.tar"
    run("git", "archive", f"--output={archive}", commit, *paths)
    run("tar", "-C", folder, "-xf", archive)
    archive.unlink()
