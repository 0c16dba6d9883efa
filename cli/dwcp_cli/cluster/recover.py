"""`dwcp recover`: creates a new cluster from the disks of a cluster that has lost its quorum.

If too many members are lost, the survivors cannot agree on anything. They cannot even replace the
lost members. The way out is a new cluster that starts from the survivors' data directories (their
volumes). The newest writes may be missing there, so the user must accept the loss with
--lose-above. The implementation is in dwcp_operator/backups/recovery.py.
"""

from __future__ import annotations

from pathlib import Path
from shlex import quote
from typing import Final

import click

from dwcp_cli.common.exit_codes import (
    EXIT_NO_ANSWER,
    EXIT_NO_CLUSTER,
    EXIT_REFUSED,
    exit_on,
    exit_on_admin_errors,
)
from dwcp_cli.common.options import (
    EXISTING_FILE,
    NEW_DIR,
    SKIP_COMMANDS,
    data_option,
    timeout_option,
)
from dwcp_cli.common.output import RESULT, show, warn
from dwcp_cli.common.progress import progress
from dwcp_cli.common.trust import (
    ACCEPT_UNPROVEN,
    MACHINES,
    exit_on_backup_errors,
)

OLD_EXPORTS_WARNING: Final = (
    "exported clients need new files, because the files that you exported work only with the old "
    "cluster. Once the new cluster runs, export the clients again with `dwcp admin client export`"
)


@click.command()
@data_option(callback=None, help="The directory of the cluster to recover.")
@NEW_DIR
@click.option(
    "--lose-above",
    type=click.IntRange(min=0),
    metavar="INDEX",
    help="The last log entry to keep. All later ones are lost.",
)
@SKIP_COMMANDS
@click.option(
    "--backup",
    type=EXISTING_FILE,
    help="If several sites share the cluster: the backup from which all sites recover.",
)
@MACHINES
@ACCEPT_UNPROVEN
@timeout_option(60.0, "The time limit for replaying one log entry.")
@RESULT
@exit_on_admin_errors()
def recover(
    data_dir: Path,
    new_dir: Path,
    lose_above: int | None,
    skip_commands_from: int | None,
    backup: Path | None,
    timeout_s: float,
    *,
    machines: tuple[str, ...],
    accepts_unproven: bool,
) -> None:
    """Recover a cluster that has permanently lost its quorum.

    The command reads the members' volumes, and prepares the directory of a new cluster with the
    same admin and client keys. Start that cluster with `dwcp up`. Never start the old members
    again. Without --lose-above, the command only says what would be lost.

    You can also use this command if a log entry makes every member crash, or if the members' states
    have diverged.

    If several organizations (sites) share the cluster, all sites must pass the same backup with
    --backup. A site needs --lose-above only if its own volumes have more data than the backup.
    """
    from dwcp.directory import data_flag
    from dwcp_operator.backups.recovery import QuorumAliveError, prepare_recovery
    from dwcp_operator.backups.volumes import Volumes
    from dwcp_operator.local.control import wanted_key_files
    from dwcp_operator.local.errors import LocalError

    with exit_on(EXIT_NO_CLUSTER, LocalError):
        client_keys = wanted_key_files(data_dir)
    volumes = Volumes(
        data_dir / "members", lose_above, timeout_s, "--lose-above", warn, skip_commands_from
    )
    with (
        exit_on(EXIT_REFUSED, OSError),
        exit_on_backup_errors(),
        exit_on(EXIT_NO_ANSWER, QuorumAliveError),
        progress("reading the members' volumes"),
    ):
        verified, manifest = prepare_recovery(
            data_dir,
            new_dir,
            volumes,
            backup,
            client_keys,
            machines=machines,
            accepts_unproven=accepts_unproven,
        )
    warn(verified.loss)
    warn(OLD_EXPORTS_WARNING)
    start = f"Start the new cluster with `dwcp up {data_flag(new_dir)} -f {quote(str(manifest))}`"
    row = {"index": verified.origin.index, "directory": str(new_dir), "loss": verified.loss}
    show(row | {"verdict": verified.finding.verdict.value}, start)
