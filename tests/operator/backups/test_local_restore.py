"""A local restore follows the backup's last epoch record, and can be interrupted."""

from __future__ import annotations

import fcntl
import os
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from dwcp.trusted_history import TrustedHistory
from dwcp.wire.records import ClientIdentity, ModePolicy
from dwcp.wire.rights import ALL_RIGHTS
from dwcp_cli import group
from dwcp_operator.backups.errors import BackupError
from dwcp_operator.backups.local_restore import BACKUP_FILE, prepare_restore
from dwcp_operator.backups.restored_spec import missing_clients, spec_of
from dwcp_operator.backups.sources import Sources
from support.store.driver import GENESIS


@pytest.mark.parametrize("quota_mib", [64, 256, 8192])
@pytest.mark.parametrize(("trust", "count"), [("Byzantine", 4), ("Crash", 3)])
def test_the_spec_follows_the_record(trust: str, count: int, quota_mib: int) -> None:
    modes = ModePolicy(first="Internet" if trust == "Byzantine" else "Datacenter")
    settings = replace(GENESIS.settings, quota_bytes=quota_mib << 20, modes=modes)
    record = replace(
        GENESIS, trust=trust, members=GENESIS.members[:count], encoded_settings=settings.encoded()
    )
    spec = spec_of(record)
    assert (spec.trust, spec.replicas, spec.quota_bytes) == (trust, count, quota_mib << 20)
    assert {client.name: client.rights for client in spec.clients} == {
        client.name: client.rights for client in record.clients
    }
    assert trust == "Crash" or spec.mode == "Internet"


def test_the_first_client_stays_the_first() -> None:
    clients = (
        ClientIdentity("ops", bytes(32), ALL_RIGHTS),
        ClientIdentity("default", b"k" * 32, ALL_RIGHTS),
    )
    assert spec_of(replace(GENESIS, clients=clients)).client_names == ("ops", "default")


def test_a_client_that_the_manifest_lacks_is_named() -> None:
    added = ClientIdentity("web", bytes(32), ALL_RIGHTS)
    record = replace(GENESIS, clients=(*GENESIS.clients, added))
    (warning,) = missing_clients(record, spec_of(GENESIS))
    assert "the client web is not restored" in warning


def fail_to_restore(tmp_path: Path, message: str) -> None:
    source = tmp_path / "cut.dwcpbackup"
    source.touch()
    with pytest.raises(BackupError, match=message):
        prepare_restore(
            Sources(TrustedHistory(GENESIS.hash()), print), str(source), tmp_path / "new", None
        )


def test_a_restore_deletes_the_draft_of_a_killed_one_but_not_of_a_running_one(
    tmp_path: Path,
) -> None:
    draft = tmp_path / "new" / f"{BACKUP_FILE}.partial" / "draft"
    draft.parent.mkdir(parents=True)
    draft.touch()
    running = os.open(tmp_path / "new", os.O_RDONLY)
    fcntl.flock(running, fcntl.LOCK_EX)
    fail_to_restore(tmp_path, "another restore")
    assert draft.exists()
    os.close(running)
    fail_to_restore(tmp_path, "cut short")
    assert not any((tmp_path / "new").iterdir())


def test_an_interrupted_restore_does_not_become_an_empty_cluster(tmp_path: Path) -> None:
    new = tmp_path / "new"
    new.mkdir()
    (new / BACKUP_FILE).touch()
    (new / "manifest.yaml").write_text(
        "{apiVersion: dwcp.dev/v1alpha1, kind: DWCPCluster, metadata: {name: a}, spec: {bootstrap: "
        f"{{backup: {{file: {new / BACKUP_FILE}, genesisHash: {'a' * 64}}}}}}}}}"
    )
    fail_to_restore(tmp_path, "finish that restore with `dwcp up")
    for options in (["--create", "--dry-run"], []):
        result = CliRunner().invoke(group.dwcp, ["up", *options, "--data", str(new)])
        assert "the backup is cut short" in result.output
    own = tmp_path / "own.yaml"
    own.write_text(
        "{apiVersion: dwcp.dev/v1alpha1, kind: DWCPCluster, metadata: {name: a}, spec: {}}"
    )
    result = CliRunner().invoke(group.dwcp, ["up", "-f", str(own), "--dry-run", "--data", str(new)])
    assert "holds restored data" in result.output


def test_a_problem_of_several_backups_is_reported_once(tmp_path: Path) -> None:
    for day in (1, 2):
        (tmp_path / f"demo-2026010{day}T000000Z.dwcpbackup").touch()
    sources = Sources(TrustedHistory(GENESIS.hash()), print, at=datetime(2026, 1, 3, tzinfo=UTC))
    with pytest.raises(BackupError) as raised:
        prepare_restore(sources, str(tmp_path), tmp_path / "new", None)
    assert str(raised.value).count("cut short") == 1
    assert "(the same for 1 more)" in str(raised.value)


def test_the_last_name_among_several_series_is_not_taken_for_the_newest(tmp_path: Path) -> None:
    sources = Sources(TrustedHistory(GENESIS.hash()), print)
    for day in (8, 9):
        (tmp_path / f"demo_daily-2026010{day}T000000Z.dwcpbackup").touch()
    with pytest.raises(BackupError, match=r"daily-20260109.*cut short"):
        sources.recover([], [str(tmp_path)], tmp_path / "draft")

    (tmp_path / "demo_weekly-20260103T000000Z.dwcpbackup").touch()
    both = r"daily-20260109.*weekly-20260103"
    with pytest.raises(BackupError, match=both):
        sources.recover([], [str(tmp_path)], tmp_path / "draft")
    with pytest.raises(BackupError, match=both):
        prepare_restore(sources, str(tmp_path), tmp_path / "new", None)
