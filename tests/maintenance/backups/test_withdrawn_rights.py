"""A cluster that starts from an older backup lacks the rights that were withdrawn since."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from dwcp_maintenance.backups.errors import BackupError, RefutedBackupError
from dwcp_maintenance.backups.replay import Replay
from dwcp_maintenance.backups.server import prepare_backup
from dwcp_maintenance.backups.sources import Sources
from dwcp_protocol.cluster.backup import BackupWithdrawals, framed, parts_of
from dwcp_protocol.cluster.verified_history import VerifiedHistory
from dwcp_protocol.messages.accounts import (
    LOCKED,
    AccountsGetRequest,
    AccountsResponse,
    AccountsSetRequest,
)
from dwcp_protocol.messages.documents.devices import DeviceEnrollRequest, DeviceRevokeRequest
from dwcp_protocol.messages.rights import ClientRights
from dwcp_replica.store.backup.importer import Importer
from dwcp_replica.store.kv.tables import Tables
from dwcp_runtime.identity import Ed25519Verifier
from dwcp_sim.world.memory_records import MemoryRecords
from support.backups.disks import Cluster
from support.backups.ledger import save
from support.client.members import signer


def first_state(
    folder: Path, cluster: Cluster, backup: str, *, witness: str, logins_version: int | None = 0
) -> Tables:
    """Do what a restore Pod and a new member do. `witness` knows of the later changes."""
    volumes: tuple[str, ...] = ()
    if witness == "volumes":
        cluster.certify()
        volumes = (str(cluster.disk().save(folder)),)
        logins_version = None  # as in a note of 0.4.0
    history = VerifiedHistory(epoch=0, record_hash="", logins_version=logins_version)
    sources = Sources(cluster.trusted, print, history=history)
    file = folder / "out"
    origin, _ = prepare_backup(
        sources, (backup,), volumes, file, accepts_loss=witness != "operator-in-restore"
    )
    member = Importer(
        MemoryRecords(), Ed25519Verifier(), cluster.trusted, lambda _: origin.revision
    )
    for part in parts_of([file.read_bytes()]):
        member.take(part)
    assert member.origin == replace(origin, loss="")
    return member.flush().key_store


def accounts_in(tables: Tables) -> AccountsResponse:
    return tables.accounts.get(AccountsGetRequest(), is_admin=True)


@pytest.mark.parametrize("witness", ["volumes", "operator", "operator-in-restore"])
@pytest.mark.parametrize("had_logins", [False, True])
def test_outdated_users_are_locked(tmp_path: Path, witness: str, *, had_logins: bool) -> None:
    cluster = Cluster()
    cluster.write(AccountsSetRequest(1, had_logins, b"root, eve"))
    backup = cluster.back_up(tmp_path / "backup")
    cluster.write(AccountsSetRequest(2, enabled=True, data=b"root"))
    tables = first_state(tmp_path, cluster, backup, witness=witness, logins_version=3)
    assert accounts_in(tables) == AccountsResponse(4, enabled=True, data=LOCKED + b"root, eve")


@pytest.mark.parametrize("witness", ["volumes", "operator"])
def test_unchanged_users_stay_usable(tmp_path: Path, witness: str) -> None:
    cluster = Cluster()
    cluster.write(AccountsSetRequest(1, enabled=True, data=b"root"))
    backup = cluster.back_up(tmp_path / "backup")
    cluster.put("a")
    tables = first_state(tmp_path, cluster, backup, witness=witness, logins_version=2)
    assert accounts_in(tables) == AccountsResponse(2, enabled=True, data=b"root")


@pytest.mark.parametrize("witness", ["operator", "operator-in-restore"])
@pytest.mark.parametrize(("noted", "is_locked"), [(None, True), (0, False)])
def test_users_are_locked_if_the_note_is_too_old_to_tell(
    tmp_path: Path, witness: str, noted: int | None, *, is_locked: bool
) -> None:
    cluster = Cluster("a")
    backup = cluster.back_up(tmp_path / "backup")
    tables = first_state(tmp_path, cluster, backup, witness=witness, logins_version=noted)
    assert tables.accounts.is_locked == is_locked


def test_revoked_devices_and_replaced_keys_stay_revoked(tmp_path: Path) -> None:
    cluster = Cluster()
    rights = ClientRights((), ("documents/{device}",))
    cluster.switch(clients=tuple(replace(each, rights=rights) for each in cluster.record.clients))
    names = ("kept", "replaced", "stolen")
    cluster.write(DeviceEnrollRequest(tuple((name, signer(name).public_key) for name in names)))
    backup = cluster.back_up(tmp_path / "backup")
    cluster.write(DeviceRevokeRequest("stolen"), DeviceRevokeRequest("replaced"))
    cluster.write(DeviceEnrollRequest((("replaced", signer("new").public_key),)))
    tables = first_state(tmp_path, cluster, backup, witness="volumes")
    assert [device.name for device in tables.devices.all()] == ["kept"]


def test_a_restore_without_volumes_says_that_revoked_devices_return(tmp_path: Path) -> None:
    cluster = Cluster()
    rights = ClientRights((), ("documents/{device}",))
    cluster.switch(clients=tuple(replace(each, rights=rights) for each in cluster.record.clients))
    cluster.write(DeviceEnrollRequest((("stolen", signer("stolen").public_key),)))
    backup = cluster.back_up(tmp_path / "backup")
    restored = Sources(cluster.trusted, print).restore(backup, (), tmp_path / "out")
    assert "the backup's devices are enrolled: repeat any later change" in restored.old_rights


def test_a_stored_backup_cannot_bring_its_own_withdrawals(tmp_path: Path) -> None:
    cluster = Cluster("a")
    *parts, end = cluster.log()
    forged = save(tmp_path / "forged", (*parts, BackupWithdrawals(0, ("stolen",)), end))
    with pytest.raises(BackupError, match="use the original backup"):
        Sources(cluster.trusted, print).restore(str(forged), (), tmp_path / "out")


def test_a_member_cannot_add_withdrawals_to_a_backup() -> None:
    cluster = Cluster("a")
    *parts, end = cluster.log()
    forged = map(framed, (*parts, BackupWithdrawals(9, ()), end))
    with pytest.raises(RefutedBackupError, match="withdraws rights"):
        Replay(cluster.trusted).take("download", forged)
