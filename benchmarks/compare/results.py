"""The data files in benchmarks/results, one for each part of `make bench`.

`python -m compare.results` generates the pages from them.
"""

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

from compare import page

ROOT: Final = Path(__file__).resolve().parents[2]
FOLDER: Final = ROOT / "benchmarks" / "results"


@dataclass(frozen=True)
class Mark:
    """A target that we set beforehand, and what was measured. None means that the work failed."""

    what: str
    measured: float | None
    bound: Literal["at most", "at least"]
    target: float

    def row(self) -> str:
        """A row of a Markdown table."""
        return page.mark_row(asdict(self))


def save(part: str, marks: Sequence[Mark], figures: Sequence[Any] = (), **about: Any) -> None:
    """Write a part's data file, and update the pages. `figures` and `about` are JSON values."""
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
    write_pages()


def load() -> dict[str, dict[str, Any]]:
    """All data files, by part."""
    return {path.stem: json.loads(path.read_text()) for path in sorted(FOLDER.glob("*.json"))}


def write_pages() -> None:
    """Put the figures of all data files into the pages."""
    for path, text in page.generated(ROOT, load()).items():
        path.write_text(text)


if __name__ == "__main__":
    write_pages()
