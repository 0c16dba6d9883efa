"""`dwcp admin client`: the clients of a local cluster, their keys and rights."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dwcp_cli.cluster.members import DATA, TIMEOUT, local_cluster
from dwcp_cli.common.advice import completed
from dwcp_cli.common.interrupt import uninterrupted
from dwcp_cli.common.output import RESULT, say, show, table
from dwcp_cli.common.progress import progress

if TYPE_CHECKING:
    from dwcp.wire.records import EpochRecord
    from dwcp_operator.local.layout import Layout


@click.group()
def client() -> None:
    """Add and revoke clients, and change their keys. Each change starts a new epoch."""


@client.command("list")
@DATA
@RESULT
def list_(data_dir: Path) -> None:
    """Print the names and public keys of the current clients."""
    from dwcp_operator.local.control import newest_record

    with local_cluster(data_dir) as layout:
        rows = [{"name": c.name, "key": c.key.hex()} for c in newest_record(layout).clients]
    show(rows, table(None, [(row["name"], row["key"]) for row in rows]))


@client.command()
@click.argument("name")
@click.option("--read", multiple=True, metavar="PREFIX", help="Keys that it may read; '' for all.")
@click.option("--write", multiple=True, metavar="PREFIX", help="Keys that it may write.")
@click.option("--admin", is_flag=True, help="It may compact, raise alarms, and set rights.")
@DATA
@TIMEOUT
@RESULT
def add(
    name: str,
    read: tuple[str, ...],
    write: tuple[str, ...],
    admin: bool,
    data_dir: Path,
    timeout_s: float,
) -> None:
    """Add a client. Without --read, --write and --admin, it may do everything.

    Repeat --read and --write for more prefixes. --write does not include reading. Locks, elections
    and conditional updates need both.
    """
    from dwcp_operator.local.changes import add_client

    rights = {"read": list(read), "write": list(write), "admin": admin}
    wanted = rights if read or write or admin else None
    _change(data_dir, lambda layout: add_client(layout, name, wanted, timeout_s), timeout_s)
    say(completed(f"To get its files, run `dwcp admin client export {name} {name}-client`"))


@client.command()
@click.argument("name")
@DATA
@TIMEOUT
@RESULT
def revoke(name: str, data_dir: Path, timeout_s: float) -> None:
    """Revoke a client. From the next epoch on, no member accepts its key."""
    from dwcp_operator.local.changes import revoke_client

    _change(data_dir, lambda layout: revoke_client(layout, name, timeout_s), timeout_s)


@client.command("rotate-key")
@click.argument("name")
@DATA
@TIMEOUT
@RESULT
def rotate_key(name: str, data_dir: Path, timeout_s: float) -> None:
    """Give a client a new key with the same rights, and revoke the old one."""
    from dwcp_operator.local.changes import rotate_client_key

    _change(data_dir, lambda layout: rotate_client_key(layout, name, timeout_s), timeout_s)


@client.command()
@click.argument("name")
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@DATA
@RESULT
def export(name: str, directory: Path, data_dir: Path) -> None:
    """Write a client's key and the genesis to DIRECTORY, to use with `--data` elsewhere."""
    from dwcp_operator.local.control import export_client

    with uninterrupted(), local_cluster(data_dir) as layout:
        export_client(layout, name, directory)
    show({"name": name, "directory": str(directory)}, f"The files of {name} are in {directory}.")


def _change(data_dir: Path, change: Callable[[Layout], EpochRecord], timeout_s: float) -> None:
    """Make a change, and print the clients of the new epoch."""
    with (
        local_cluster(data_dir) as layout,
        progress("waiting for the next epoch", timeout_s, at_most=True),
    ):
        record = change(layout)
    names = [one.name for one in record.clients]
    show({"epoch": record.epoch, "clients": names}, f"epoch {record.epoch}: {', '.join(names)}")
