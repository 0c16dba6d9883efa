"""`dwcp report`: one archive for a bug report, without secrets."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

import click

from dwcp_cli import DWCP
from dwcp_cli.common.exit_codes import EXIT_NO_CLUSTER, EXIT_REFUSED, exit_on, fail
from dwcp_cli.common.interrupt import uninterrupted
from dwcp_cli.common.options import data_option
from dwcp_cli.common.output import RESULT, show
from dwcp_cli.common.progress import progress

TARGET: Final = click.option(
    "--to",
    "target",
    type=click.Path(path_type=Path, dir_okay=False),
    help="The archive to write.  [default: dwcp-report-TIME.tar.gz]",
)


@click.command()
@data_option()
@TARGET
@RESULT
def report(data_dir: Path, target: Path | None) -> None:
    """Collect status, events, logs and versions in one archive for a bug report.

    Secrets are removed. The archive lists its contents in README.txt.
    """
    from dwcp._client.directory import no_cluster
    from dwcp_operator.diagnostics.report import local_files, output_of

    if not (data_dir / "cluster.json").exists():
        fail(EXIT_NO_CLUSTER, no_cluster(data_dir))
    with progress("collecting"):
        files = {
            "status.json": output_of(*DWCP, "status", "-o", "json", "--data", str(data_dir)),
            "links.txt": output_of(*DWCP, "links", "--data", str(data_dir)),
            **dict(local_files(data_dir)),
        }
    save_report(target, files)


def save_report(target: Path | None, files: dict[str, str]) -> None:
    """Write the archive, and print its name."""
    from dwcp_operator.diagnostics.report import write_archive

    target = target or Path(time.strftime("dwcp-report-%Y%m%d-%H%M%S.tar.gz"))
    with uninterrupted(), exit_on(EXIT_REFUSED, OSError):
        size = write_archive(target, files)
    show(
        {"file": str(target), "bytes": size},
        f"{target} ({size / 1024:.0f} KiB). Look through it before you send it.",
    )
