"""Record the formats that later code must keep (docs/design/versions.md).

    PYTHONPATH=tests python -m support.freeze [PART ...]

For a frozen cluster version, this only adds what is missing.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

import click

from dwcp.wire.constants import CLUSTER_VERSION
from support import pinned_numbers
from support.logs import log
from support.logs.scenarios import SCENARIOS, random_log

FROZEN: Final[dict[int, str]] = {}
"""The frozen cluster versions, each with the commit that froze it."""


def record_logs(folder: Path) -> None:
    for name in SCENARIOS:
        path = folder / f"{name}{log.SUFFIX}"
        if not path.exists():
            log.save(random_log(0, name), path)


PARTS: Final = {
    "logs": (log.FOLDER / str(CLUSTER_VERSION), record_logs),
    "numbers": (pinned_numbers.FILE.parent, pinned_numbers.record),
}


@click.command(help=__doc__)
@click.argument("parts", nargs=-1, type=click.Choice(list(PARTS)))
def main(parts: tuple[str, ...]) -> None:
    for part in parts or PARTS:
        folder, record = PARTS[part]
        if CLUSTER_VERSION in FROZEN:
            click.echo(
                f"cluster version {CLUSTER_VERSION} is frozen: replacing nothing in {folder}"
            )
        elif folder.exists():
            shutil.rmtree(folder)
        record(folder)


if __name__ == "__main__":
    main()
