"""Store a data directory, backups and a receipt that every later version must read.

    PYTHONPATH=tests python -m support.stored_data

Run it once for each release. Its private keys belong to this throw-away cluster only.
"""

from __future__ import annotations

import asyncio
import shutil
import tarfile
import tempfile
from importlib.metadata import version
from pathlib import Path
from typing import Final

import msgspec

from dwcp import Client, DocumentSettings, Key, Put, StrategyRule
from dwcp.driver import driver_of
from dwcp.wire.accounts import AccountsResponse, AccountsSetRequest
from dwcp.wire.operations import Grant
from dwcp_gateway.auth.accounts import Accounts
from dwcp_gateway.auth.passwords import hash_password
from support.cli.local import QUICKSTART, Local, local_cluster
from tools.commands import ROOT, run

FOLDER: Final = ROOT / "tests" / "release" / "fixtures"
UNREADABLE: Final = FOLDER / "0.1.0"
"""Written before the formats were frozen. Later versions must refuse it."""
KEYS: Final = 300
"""Enough for a checkpoint, so that some keys are in the state and others only in the log."""
GRANT: Final = Grant(key=b"ledger/", range_end=b"ledger0", read=True)
SETTINGS: Final = DocumentSettings(
    rules=(StrategyRule("plans/", "Prefix", path=(), strategy="Manual"),), author_bytes=10**6
)
_CENTURY_S: Final = 100 * 365 * 86400
_RESERVED_PORTS: Final = (
    "from dwcp_operator.local import ports; ports.PORT_MIN = 10_300; "
    "ports.ephemeral_start = lambda: 0; "
)
"""The genesis names the members' ports. No other test uses these."""


async def _write_settings_and_keys(directory: Path) -> None:
    async with Client.from_directory(directory) as client:
        await client.set_document_settings(SETTINGS)
        accounts = Accounts().add_role("reader").grant("reader", GRANT)
        accounts = accounts.add_user("ann", hash_password("secret")).grant_role("ann", "reader")
        request = AccountsSetRequest(1, enabled=False, data=msgspec.json.encode(accounts))
        await driver_of(client).ask(request, AccountsResponse)
        for number in range(KEYS):
            key = f"ledger/{number:03}"
            await client.txn(when=[Key(key).missing()], then=[Put(key, str(number))])


def _fill(cluster: Local, folder: Path) -> None:
    backup = ("--to", str(folder / "backups"), "--incremental", "1")
    backup += ("--key-file", str(folder / "backup.key"))
    cluster.ok("admin client add", "reader", "--read", "ledger/")
    cluster.ok("put", "deleted", "soon")
    cluster.ok("doc edit", "notes", "--append", "body=Hello", "--increment", "visits=2")
    asyncio.run(_write_settings_and_keys(cluster.root))
    cluster.ok("backup create", *backup)
    cluster.ok("mode", "Datacenter")
    cluster.ok("admin rotate-key", "quickstart-1")
    lease = cluster.ok("lease grant", str(_CENTURY_S)).split()[1]
    cluster.ok("put", "leased", "yes", "--lease", lease)
    cluster.ok("del", "deleted")
    cluster.ok("doc edit", "notes", "--append", "body= again")
    cluster.ok("put", "colour", "blue", "--receipt", str(folder / "colour.receipt"))
    cluster.ok("backup create", *backup)


def _without_logs(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return None if entry.name.endswith(".log") else entry


def store(scratch: Path, *, reserves_ports: bool = False) -> Path:
    """Write this version's data to a new folder in `scratch`, and return that folder."""
    folder = scratch / "stored"
    (folder / "backups").mkdir(parents=True)
    manifest = scratch / "cluster.yaml"
    manifest.write_text(f"{QUICKSTART.read_text()}  mode: Internet\n  appendOnly: [ledger/]\n")
    with local_cluster(scratch / "data") as cluster:
        run(*cluster.command, "backup", "keygen", folder / "backup.key")
        if reserves_ports:
            cluster.command[-1] = _RESERVED_PORTS + cluster.command[-1]
        cluster.ok("up", "-f", str(manifest), "--detach", "--gateway", "off")
        _fill(cluster, folder)
    with tarfile.open(folder / "data.tar.xz", "w:xz") as archive:
        archive.add(cluster.root, "data", filter=_without_logs)
    return folder


def unpacked(stored: Path, folder: Path) -> Path:
    """Unpack the stored data directory into `folder`, and return it."""
    run("tar", "-C", folder, "-xf", stored / "data.tar.xz")
    return folder / "data"


def main() -> None:
    with tempfile.TemporaryDirectory() as scratch:
        folder = store(Path(scratch), reserves_ports=True)
        shutil.copytree(folder, FOLDER / version("dwcp"))  # fails rather than replace old data


if __name__ == "__main__":
    main()
