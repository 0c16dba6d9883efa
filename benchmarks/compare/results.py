"""The data files in benchmarks/results, one for each part of `make bench`."""

from __future__ import annotations

import json
import os
import platform
import subprocess
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, Literal

ROOT: Final = Path(__file__).resolve().parents[2]
FOLDER: Final = ROOT / "benchmarks" / "results"


@dataclass(frozen=True)
class Mark:
    """A target that we set beforehand, and what was measured. None means that the work failed."""

    what: str
    measured: float | None
    bound: Literal["at most", "at least"]
    target: float

    @property
    def is_reached(self) -> bool:
        if self.measured is None:
            return False
        if self.bound == "at most":
            return self.measured <= self.target
        return self.measured >= self.target

    def row(self) -> str:
        """A row of a Markdown table."""
        measured = "failed" if self.measured is None else f"{round(self.measured, 2):,g}"
        reached = "yes" if self.is_reached else "no"
        return f"| {self.what} | {measured} | {self.bound} {self.target:,g} | {reached} |"


def save(part: str, marks: Sequence[Mark], figures: Sequence[Any] = (), **about: Any) -> None:
    """Write a part's data file. `figures` and `about` are JSON values that describe the run."""
    git = ["git", "rev-parse", "--short", "HEAD"]
    commit = subprocess.run(git, capture_output=True, text=True, check=True, cwd=ROOT).stdout
    document = {
        "commit": commit.strip(),
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
        "cores": os.cpu_count(),
        "python": platform.python_version(),
        **about,
        "marks": [asdict(mark) for mark in marks],
        "figures": list(figures),
    }
    FOLDER.mkdir(exist_ok=True)
    (FOLDER / f"{part}.json").write_text(json.dumps(document, indent=1) + "\n")


def load(folder: Path = FOLDER) -> dict[str, dict[str, Any]]:
    """All data files, by part."""
    return {path.stem: json.loads(path.read_text()) for path in sorted(folder.glob("*.json"))}
