"""`dwcp admin client`: the clients of a local cluster, their keys and rights."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dwcp_cli.cluster.members import CHANGE_OPTIONS, DATA, local_cluster, make_record
from dwcp_cli.common.advice import completed
from dwcp_cli.common.interrupt import uninterrupted
from dwcp_cli.common.options import timeout_option
from dwcp_cli.common.output import RESULT, say, show, table

if TYPE_CHECKING:
    from dwcp.wire.operations import Access, Grant
    from dwcp.wire.records import ClientIdentity
    from dwcp_operator.cluster.changes import ClusterChange
    from dwcp_operator.local.layout import Layout


@click.group()
def client() -> None:
    """Add and revoke clients, and change their keys. Each change starts a new epoch."""


@client.command("list")
@DATA
@timeout_option(5.0, "How long to wait for the rights.")
@RESULT
def list_(data_dir: Path, timeout_s: float) -> None:
    """Print the names, rights and public keys of the current clients.

    The rights come from the members. If they don't answer, the rights are unknown, or null in JSON.
    """
    from dwcp_operator.local.control import newest_record

    with local_cluster(data_dir) as layout:
        clients = newest_record(layout).clients
    rights = asyncio.run(_rights_of(data_dir, clients, timeout_s))
    rows = [(one.name, rights.get(one.name), one.key.hex()) for one in clients]
    show(
        [
            {"name": name, "key": key, "rights": access and _rights_json(access)}
            for name, access, key in rows
        ],
        table(
            ("name", "admin", "read", "write", "key"),
            [(name, *_rights_cells(access), key) for name, access, key in rows],
        ),
    )


@client.command()
@click.argument("name")
@click.option("--read", multiple=True, metavar="PREFIX", help="Keys that it may read; '' for all.")
@click.option("--write", multiple=True, metavar="PREFIX", help="Keys that it may write.")
@click.option("--admin", is_flag=True, help="It may compact, raise alarms, and set rights.")
@CHANGE_OPTIONS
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
    from dwcp_operator.local.changes import AddClient

    rights = {"read": list(read), "write": list(write), "admin": admin}
    wanted = rights if read or write or admin else None
    _change(data_dir, lambda layout: AddClient(layout, name, wanted), timeout_s)
    say(completed(f"To get its files, run `dwcp admin client export {name} {name}-client`"))


@client.command()
@click.argument("name")
@CHANGE_OPTIONS
def revoke(name: str, data_dir: Path, timeout_s: float) -> None:
    """Revoke a client. From the next epoch on, no member accepts its key."""
    from dwcp_operator.local.changes import RevokeClient

    _change(data_dir, lambda layout: RevokeClient(layout, name), timeout_s)


@client.command("rotate-key")
@click.argument("name")
@CHANGE_OPTIONS
def rotate_key(name: str, data_dir: Path, timeout_s: float) -> None:
    """Give a client a new key with the same rights, and revoke the old one."""
    from dwcp_operator.local.changes import RotateClientKey, read
    from dwcp_operator.local.control import wait_next_gateway
    from dwcp_operator.local.gateway import find_gateway, running_port

    with local_cluster(data_dir) as layout:
        gateway, port = find_gateway(layout), running_port(layout)
        _change(data_dir, lambda layout: RotateClientKey(layout, name), timeout_s)
        if gateway and port and name == read(layout).spec["clients"][0]:  # it uses this key
            wait_next_gateway(layout, gateway, port, timeout_s)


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


async def _rights_of(
    data_dir: Path, clients: Sequence[ClientIdentity], timeout_s: float
) -> dict[str, Access]:
    """The rights by name, or none if the members don't answer. The manifest may not have them."""
    from dwcp import Access, Client, DWCPError, Grant

    everything = Access(admin=True, grants=(Grant(b"\0", b"\0", read=True, write=True),))
    try:
        async with Client.from_directory(
            data_dir, deadline_ms=int(timeout_s * 1000), short_lived=True
        ) as reader:
            entries = await asyncio.gather(*(reader.access(one.key) for one in clients))
    except DWCPError as error:
        click.echo(completed(f"warning: the rights are unknown: {error}"), err=True)
        return {}
    return {one.name: entry or everything for one, entry in zip(clients, entries, strict=True)}


def _grants(access: Access) -> tuple[list[Grant], list[Grant]]:
    """The grants to read, and those to write."""
    return [one for one in access.grants if one.read], [one for one in access.grants if one.write]


def _rights_cells(access: Access | None) -> tuple[object, ...]:
    from dwcp.rights import keys_text

    if access is None:
        return ("unknown",) * 3
    texts = ([keys_text(one.key, one.range_end) for one in some] for some in _grants(access))
    return access.admin, *(", ".join(some) or "nothing" for some in texts)


def _rights_json(access: Access) -> dict[str, object]:
    from dwcp.keys import prefix_end

    def keys(grant: Grant) -> dict[str, str]:
        key, end = (one.decode(errors="backslashreplace") for one in (grant.key, grant.range_end))
        if grant.range_end == b"\0" and grant.key <= b"\0":
            return {"prefix": ""}
        is_prefix = grant.range_end == prefix_end(grant.key)
        return {"prefix": key} if is_prefix else {"key": key, "range_end": end}

    read, write = ([*map(keys, some)] for some in _grants(access))
    return {"admin": access.admin, "read": read, "write": write}


def _change(data_dir: Path, change: Callable[[Layout], ClusterChange], timeout_s: float) -> None:
    """Make a change, and print the clients of the new epoch."""
    record = make_record(data_dir, change, timeout_s)
    names = [one.name for one in record.clients]
    show({"epoch": record.epoch, "clients": names}, f"epoch {record.epoch}: {', '.join(names)}")
