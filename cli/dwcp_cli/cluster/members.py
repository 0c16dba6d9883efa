"""`dwcp scale`, `dwcp restart` and `dwcp admin remove|replace|rotate-key|rotate-admin-key`.

Each is a short form of a change to the cluster's manifest, as `dwcp up -f` applies it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from dwcp_cli.common.exit_codes import EXIT_BAD_INPUT, EXIT_NO_CLUSTER, EXIT_REFUSED, exit_on
from dwcp_cli.common.interrupt import CHANGE_CONTINUES, if_interrupted
from dwcp_cli.common.options import EXISTING_FILE, data_option, timeout_option
from dwcp_cli.common.output import RESULT, say, show
from dwcp_cli.common.progress import progress

if TYPE_CHECKING:
    from dwcp_operator.local.layout import Layout
    from dwcp_operator.resource.cluster import ClusterStatus

DATA: Final = data_option()
TIMEOUT: Final = timeout_option(120.0, "How long to wait. The change continues after a timeout.")


@click.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@DATA
@TIMEOUT
@RESULT
def remove(names: tuple[str, ...], data_dir: Path, timeout_s: float) -> None:
    """Remove members permanently. Their keys are erased, and their names are never reused."""
    _change_members(data_dir, names, -len(names), timeout_s)


@click.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@DATA
@TIMEOUT
@RESULT
def replace(names: tuple[str, ...], data_dir: Path, timeout_s: float) -> None:
    """Replace members with new ones, for example after a disk failure."""
    _change_members(data_dir, names, 0, timeout_s)


@click.command("rotate-key")
@click.argument("name")
@DATA
@TIMEOUT
@RESULT
def rotate_key(name: str, data_dir: Path, timeout_s: float) -> None:
    """Give a member a new identity key. The old one is erased once the next epoch is settled."""
    from dwcp_operator.local import changes, control

    with local_cluster(data_dir) as layout:
        with progress("waiting for the next epoch", timeout_s, at_most=True):
            changes.rotate_member_key(layout, name, timeout_s)
        _print_epoch(control.follow(layout, 0, timeout_s, say))


@click.command("rotate-admin-key")
@DATA
@TIMEOUT
@RESULT
def rotate_admin_key(data_dir: Path, timeout_s: float) -> None:
    """Replace the admin key. From the next epoch on, the old one has no effect."""
    from dwcp_operator.local import changes

    with (
        local_cluster(data_dir) as layout,
        progress("waiting for the next epoch", timeout_s, at_most=True),
    ):
        record = changes.rotate_admin_key(layout, timeout_s)
    show(
        {"epoch": record.admin_epoch, "publicKey": record.admin.hex()},
        f"epoch {record.admin_epoch}: the admin key is {record.admin.hex()}. "
        f"Replace your copies of {layout.admin_key}.",
    )


@click.command()
@click.option("--replicas", type=click.IntRange(min=1), help="The new number of members.")
@click.option(
    "-f",
    "--file",
    "file",
    type=EXISTING_FILE,
    help="Take the number from spec.replicas of this manifest.",
)
@DATA
@TIMEOUT
@RESULT
def scale(replicas: int | None, file: Path | None, data_dir: Path, timeout_s: float) -> None:
    """Change the number of members: 4 to 13 (with spec.trust Crash: 1, 3 or 5)."""
    from dwcp_operator.local import changes
    from dwcp_operator.resource.manifest import ManifestError, load_manifest

    if file is not None:
        with exit_on(EXIT_BAD_INPUT, ManifestError):
            wanted = load_manifest(file).spec.replicas
        if replicas not in (None, wanted):
            raise click.UsageError(
                f"{file} has spec.replicas {wanted}, but you gave --replicas {replicas}"
            )
        replicas = wanted
    if replicas is None:
        raise click.UsageError("give --replicas N, or -f FILE with spec.replicas")
    with local_cluster(data_dir) as layout:
        _print_epoch(changes.scale(layout, replicas, timeout_s, say))


@click.command()
@DATA
@TIMEOUT
@RESULT
def restart(data_dir: Path, timeout_s: float) -> None:
    """Restart the members on this machine, for instance after an upgrade of dwcp.

    Restarts one member at a time, and only while the others have a quorum. The leader is last, and
    hands over before it stops. The supervisor and the gateway restart too, if they run another
    version.
    """
    from dwcp_operator.local import upgrade

    with local_cluster(data_dir) as layout:
        status = upgrade.restart(layout, timeout_s, say)
    show(status.manifest(), f"All {status.replicas} members were restarted; term {status.term}.")


def _change_members(
    data_dir: Path, remove: tuple[str, ...], difference: int, timeout_s: float
) -> None:
    from dwcp_operator.local.changes import change_members

    with local_cluster(data_dir) as layout:
        _print_epoch(change_members(layout, remove, difference, timeout_s, say))


def _print_epoch(status: ClusterStatus) -> None:
    show(
        status.manifest(),
        f"epoch {status.epoch}: {', '.join(member.name for member in status.members)}",
    )


@contextmanager
def local_cluster(data_dir: Path) -> Iterator[Layout]:
    """Open a local cluster. If the block's change is refused, exit with the error message."""
    from dwcp.identity import KeyFileError
    from dwcp_operator.local.errors import LocalError, NotADataDirectoryError
    from dwcp_operator.local.layout import open_layout
    from dwcp_operator.local.ports import NoFreePortsError
    from dwcp_operator.resource.manifest import ManifestError

    with exit_on(EXIT_NO_CLUSTER, LocalError, ManifestError):
        layout = open_layout(data_dir)[0]
    refusals = (LocalError, NoFreePortsError, KeyFileError)
    with (
        exit_on(EXIT_REFUSED, *refusals),
        exit_on(EXIT_NO_CLUSTER, NotADataDirectoryError),
        if_interrupted(CHANGE_CONTINUES),
    ):
        yield layout
