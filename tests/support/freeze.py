"""Record the formats that later code must keep (docs/design/versions.md).

    make record [PARTS="logs numbers shapes data"]

For a frozen cluster version, this only adds what is missing, and follows renames in the shapes.
"""

import shutil
import tempfile
from importlib.metadata import version
from pathlib import Path
from typing import Final

import click

from dwcp_protocol.messages.constants import CLUSTER_VERSION
from support import pinned_numbers, shapes, stored_data
from support.logs import images, log
from support.logs.scenarios import SCENARIOS, random_log
from tools.commands import ROOT

FROZEN: Final[dict[int, str]] = {
    1: "2df8bf47d35e5bf028e20d4d307bb9808ea4083a",
    2: "b4aa53c8f60e5d6c6a40d9d597385ef525500fbf",
    3: "eb5de2e830ec4677bba4e5f2015d299ed8a2c77d",
    4: "7ceef24ce8652b14071d36928ec272b78e15df9e",
}
"""The frozen cluster versions, each with the commit of its release."""


def _may_write(path: Path, *, is_frozen: bool) -> bool:
    if is_frozen and path.exists():
        click.echo(f"frozen, and not replaced: {path}")
        return False
    return True


def _refuse(differences: list[str]) -> None:
    if differences:
        advice = "this change breaks a frozen format: see docs/design/versions.md"
        raise click.ClickException("\n".join([advice, *differences]))


def record_logs() -> None:
    folder = log.FOLDER / str(CLUSTER_VERSION)
    is_frozen = CLUSTER_VERSION in FROZEN
    for name in SCENARIOS:
        path = folder / f"{name}{log.SUFFIX}"
        if _may_write(path, is_frozen=is_frozen):
            log.save(random_log(0, name), path)
    if _may_write(folder / images.FILE_NAME, is_frozen=is_frozen):
        images.record(folder / images.FILE_NAME)


def record_numbers() -> None:
    if _may_write(pinned_numbers.FILE, is_frozen=CLUSTER_VERSION in FROZEN):
        pinned_numbers.record()
    _refuse(pinned_numbers.differences())


def record_shapes() -> None:
    _refuse(shapes.breaks(FROZEN))
    shapes.record()


def record_data() -> None:
    folder = stored_data.FOLDER / version("dwcp")
    is_released = f"\n## {version('dwcp')}\n" in (ROOT / "CHANGELOG.md").read_text()
    if not is_released:
        click.echo("data is recorded only for a release, which has its section in CHANGELOG.md")
        return
    # It is named after a release, and stays frozen while the next cluster version is developed.
    if not _may_write(folder, is_frozen=bool(FROZEN)):
        return
    with tempfile.TemporaryDirectory() as scratch:
        stored = stored_data.store(Path(scratch), reserves_ports=True)
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(stored, folder)


PARTS: Final = {
    "logs": record_logs,
    "numbers": record_numbers,
    "shapes": record_shapes,
    "data": record_data,
}


@click.command(help=__doc__)
@click.argument("parts", nargs=-1, type=click.Choice(list(PARTS)))
def main(parts: tuple[str, ...]) -> None:
    for part in parts or PARTS:
        PARTS[part]()


if __name__ == "__main__":
    main()
