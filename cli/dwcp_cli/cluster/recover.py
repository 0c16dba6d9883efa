"""`dwcp recover`: create a new cluster from the volumes of one that has lost its quorum."""

from __future__ import annotations

import shlex
from contextlib import ExitStack
from pathlib import Path

import click

from dwcp_cli.common.exit_codes import (
    EXIT_NO_ANSWER,
    EXIT_REFUSED,
    exit_on,
    exit_on_admin_errors,
    fail,
)
from dwcp_cli.common.interrupt import uninterrupted
from dwcp_cli.common.options import EXISTING_FILE, data_option, timeout_option
from dwcp_cli.common.output import RESULT, show, warn
from dwcp_cli.common.progress import progress


@click.command()
@data_option(help="The directory of the cluster to recover.")
@click.option(
    "--to",
    "new_dir",
    type=click.Path(path_type=Path, file_okay=False),
    required=True,
    metavar="DIR",
    help="A new directory, for the recovered cluster.",
)
@click.option(
    "--lose-above",
    type=click.IntRange(min=0),
    metavar="INDEX",
    help="The last log entry to keep. All later ones are lost.",
)
@click.option("--backup", type=EXISTING_FILE, help="At a site: the backup that all sites use.")
@timeout_option(60.0, "How long one entry may take.")
@RESULT
def recover(
    data_dir: Path, new_dir: Path, lose_above: int | None, backup: Path | None, timeout_s: float
) -> None:
    """Recover a cluster that has permanently lost its quorum, from its members' volumes.

    This also helps if a log entry stops every member. Without --lose-above the command only says
    what would be lost. It prepares the new directory, with the same keys; `dwcp up` starts it. The
    old members must never come back.

    A site needs --backup. It needs --lose-above only if its own members prove more than the backup.
    """
    from dwcp._client.directory import data_flag
    from dwcp_operator.backups.errors import BackupError
    from dwcp_operator.backups.recovery import QuorumAliveError, draft_recovery

    with (
        exit_on_admin_errors(),
        exit_on(EXIT_NO_ANSWER, QuorumAliveError),
        exit_on(EXIT_REFUSED, BackupError, OSError),
        ExitStack() as stack,
    ):
        with progress("reading the members' volumes"):
            recovery = stack.enter_context(
                draft_recovery(data_dir, new_dir, backup, lose_above, timeout_s, warn)
            )
        index, loss = recovery.index, recovery.loss
        if lose_above is None and not recovery.has_sites:
            again = f"To accept that, run it again with --lose-above {index}"
            fail(EXIT_REFUSED, f"{loss}. Nothing was changed. {again}")
        with uninterrupted():
            recovery.commit()
    if recovery.has_sites:
        warn(loss)
    show(
        {"index": index, "directory": str(new_dir), "loss": loss},
        f"recovered up to entry {index}: start it with `dwcp up {data_flag(new_dir)} "
        f"-f {shlex.quote(str(recovery.manifest))}`",
    )
