"""This version reads the data of every release. If a test here fails, never change its fixture."""

from __future__ import annotations

import asyncio
import json
import subprocess
from importlib.metadata import version
from pathlib import Path

import pytest

from dwcp import Access, Client
from dwcp_gateway.auth.account_store import read_accounts
from dwcp_gateway.auth.passwords import matches
from support.cli.local import Local, local_cluster
from support.stored_data import FOLDER, GRANT, KEYS, READER, SETTINGS

RELEASES = sorted(FOLDER.iterdir())


def unpacked(release: Path, folder: Path) -> Path:
    subprocess.run(["tar", "-C", folder, "-xf", release / "data.tar.xz"], check=True)
    return folder / "data"


def backups(release: Path) -> tuple[str, ...]:
    (incremental,) = release.glob("backups/*.0001.dwcpbackup")
    return str(incremental), "--key-file", str(release / "backup.key")


async def check_settings(directory: Path) -> None:
    async with Client.from_directory(directory) as client:
        assert await client.access(READER) == Access(grants=(GRANT,))
        assert await client.document_settings() == SETTINGS
        accounts, _ = await read_accounts(client, 10_000)
    assert [accounts.role(name) for name in accounts.user("ann").roles] == [(GRANT,)]
    assert matches("secret", accounts.user("ann").password)


def check_content(cluster: Local) -> None:
    asyncio.run(check_settings(cluster.root))
    ledger = "".join(f"ledger/{number:03}\n{number}\n" for number in range(KEYS))
    assert cluster.here("get", "", "--prefix") == f"colour\nblue\nleased\nyes\n{ledger}"
    assert json.loads(cluster.here("doc get", "notes")) == {"body": "Hello again", "visits": 2}
    assert "append-only" in cluster.refused("del", "ledger/000")
    cluster.here("lease revoke", cluster.here("lease list").split()[-1])
    assert cluster.here("get", "leased") == ""


@pytest.mark.lint
def test_this_version_has_stored_its_data() -> None:
    assert FOLDER / version("dwcp") in RELEASES, "see 'Make a release' in CONTRIBUTING.md"


@pytest.mark.processes
def test_the_data_directories_start(tmp_path_factory: pytest.TempPathFactory) -> None:
    for release in RELEASES:  # one after the other, because they may have the same ports
        with local_cluster(unpacked(release, tmp_path_factory.mktemp("stored"))) as cluster:
            cluster.ok("up", "--detach")
            cluster.settle()
            check_content(cluster)
            assert cluster.names() == [f"quickstart-{number}" for number in range(4)]


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
class TestFiles:
    def test_the_receipt_is_valid(self, release: Path, tmp_path: Path) -> None:
        proven = Local(unpacked(release, tmp_path)).here("verify", str(release / "colour.receipt"))
        assert "put 'colour' = 'blue'" in proven

    def test_the_backups_can_be_audited(self, release: Path, tmp_path: Path) -> None:
        rows = Local(unpacked(release, tmp_path)).here("audit", *backups(release), "--key=deleted")
        assert rows.index(" put ") < rows.index(" delete ")

    @pytest.mark.slow
    @pytest.mark.processes
    def test_the_backups_can_be_restored(self, release: Path, tmp_path: Path) -> None:
        old = Local(unpacked(release, tmp_path))
        with local_cluster(tmp_path / "new") as new:
            old.ok("backup restore", *backups(release), "--to", str(new.root))
            check_content(new)
