"""`dwcp recover` replaces a cluster in its own directory, and survives any interruption."""

import asyncio
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import urlopen

import msgspec
import pytest

from dwcp_maintenance.admin.directory import load_genesis
from dwcp_maintenance.backups.encryption import write_key
from dwcp_maintenance.backups.replay import Verified
from dwcp_maintenance.backups.storage import Bucket
from dwcp_operator.local.control import newest_record, read_only_platform
from dwcp_operator.local.errors import LocalError, RefusedChangeError
from dwcp_operator.local.layout import Layout, open_layout, read_cluster, read_supervisor
from dwcp_operator.local.prepare import prepare
from dwcp_operator.local.processes import find_members, find_supervisor, member_command
from dwcp_operator.local.recovery import in_place, switch
from dwcp_operator.secret_store import new_key
from dwcp_protocol.cluster.verified_history import HISTORY_FILE, VerifiedHistory
from dwcp_protocol.messages.constants import CLUSTER_VERSION
from dwcp_replica.node.restore_backup import DONE
from support.cli.local import MANIFEST, Local, local_cluster
from support.peers.s3 import s3_server
from support.replica.ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

ONE_MEMBER = """
apiVersion: dwcp.dev/v1alpha1
kind: DWCPCluster
metadata: {name: single}
spec: {replicas: 1, trust: Crash}
"""


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A stopped cluster with balance=3. Its encrypted, incremental backups end at balance=2."""
    folder = tmp_path_factory.mktemp("original")
    (folder / "cluster.yaml").write_text(ONE_MEMBER)
    (folder / "backups").mkdir()
    write_key(folder / "key")
    options = (f"--to={folder / 'backups'}", f"--key-file={folder / 'key'}", "--incremental=5")
    with local_cluster(folder / "data") as local:
        local.start(folder / "cluster.yaml")
        for value in "12":
            local.here("put", "balance", value)
            local.here("backup create", *options)
        local.here("put", "balance", "3")
    return folder


@pytest.fixture
def stopped(original: Path, tmp_path: Path) -> Iterator[Local]:
    shutil.copytree(original / "data", tmp_path / "data")
    with local_cluster(tmp_path / "data") as local:
        yield local


def balance(local: Local) -> str:
    return local.here("get", "balance", "--print-value-only").strip()


def contents(folder: Path) -> dict[Path, bytes]:
    files = (path for path in folder.rglob("*") if path.is_file() and path.suffix != ".lock")
    return {file.relative_to(folder): file.read_bytes() for file in files}


def replace_cluster(root: Path, consents: Callable[[Verified], bool] = lambda _: True) -> None:
    layout = Layout(root)
    with switch.claim(layout) as draft:
        in_place.replace_cluster(layout, draft, in_place.Request(consents=consents, warn=print))


def wait_healthy(local: Local) -> None:
    local.wait("health", lambda: local.status()["summary"] == "Healthy", 60)


def test_the_advised_command_recovers_from_two_of_four_volumes(cluster: Local) -> None:
    layout = Layout(cluster.root)
    port = free_port()
    cluster.ok("up", "-f", str(MANIFEST), "--detach", f"--gateway={port}")
    cluster.here("admin client add", "added", "--write", "added/")
    cluster.here("put", "balance", "1")
    cluster.here("put", "later", "proves the previous write on every volume")
    cluster.settle()
    record = newest_record(layout)
    ports = read_cluster(cluster.root).taken_ports
    for name, process in find_members(layout, cluster.names()[2:]).items():
        process.suspend()
        shutil.rmtree(layout.volume(name))
        process.kill()
    cluster.wait("advice", lambda: "`dwcp recover" in cluster.condition("Available")["message"])
    (advice,) = re.findall("`dwcp (recover.*?)`", cluster.condition("Available")["message"])

    subprocess.run([*cluster.command, *shlex.split(advice), "--yes"], check=True, timeout=150)

    wait_healthy(cluster)
    with urlopen(f"http://127.0.0.1:{port}/v3/kv/range", b'{"key": "YmFsYW5jZQ=="}', 30) as answer:
        assert json.load(answer)["kvs"][0]["value"] == "MQ=="
    assert "no recovery is needed" in cluster.refused("recover", "--yes", code=4)
    cluster.here("up", "-f", str(MANIFEST))
    new_record = newest_record(layout)
    assert new_record.cluster_id != record.cluster_id
    assert new_record.clients == record.clients
    assert new_record.admin == record.admin
    assert new_record.version == record.version
    assert read_cluster(cluster.root).taken_ports == ports


def test_the_next_boot_starts_the_recovered_cluster(stopped: Local, tmp_path: Path) -> None:
    former = Local(switch.former_folder(Layout(stopped.root)))
    stopped.ok("recover", "--yes")
    stopped.wait("the copy is deleted", lambda: not Layout(stopped.root).backup.exists())
    stopped.here("put", "balance", "4")
    stopped.here("down")
    assert "dwcpbackup" not in stopped.ok("up", "--detach")
    assert balance(stopped) == "4"

    assert "a recovery has replaced this cluster" in former.refused("up", code=3)
    former.refused("up", "-f", str(former.root / "manifest.yaml"))
    former.here("backup create", f"--volumes={former.root / 'members'}", f"--to={tmp_path}")

    stopped.here("down")
    before = contents(stopped.root)
    assert "needs no recovery if `dwcp down" in stopped.refused("recover")
    assert contents(stopped.root) == before
    stopped.ok("recover", "--yes")
    assert balance(stopped) == "4"
    assert len(list(former.root.parent.iterdir())) == 2


def test_a_lost_directory_leads_to_a_restore(cluster: Local, original: Path) -> None:
    file = max((original / "backups").glob("*.0001.dwcpbackup"))
    error = cluster.refused("recover", f"--backup={file}", code=3)
    (advice,) = re.findall("`dwcp (.*?)`", error)
    genesis = load_genesis(original / "data").record.hash()
    values = {"FILE": str(file), "HASH": genesis.hex(), "DIR": str(cluster.root)}
    words = [values.get(word, word) for word in advice.split()]
    command = [*cluster.command, *words, f"--key-file={original / 'key'}", "--gateway=off"]
    output = subprocess.check_output(command, text=True, timeout=150)
    assert load_genesis(cluster.root).record.hash().hex() in output
    assert balance(cluster) == "2"


def test_an_encrypted_backup_replaces_all_volumes(stopped: Local, original: Path) -> None:
    backup = f"--backup={original / 'backups'}"
    key = f"--key-file={original / 'key'}"
    assert "--key-file" in stopped.refused("recover", backup, "--yes")
    question = stopped.refused("recover", backup, key)
    assert "compared with the volumes" in question
    assert f"Backup: {max(original.glob('backups/*.0001.dwcpbackup'))}" in question
    shutil.rmtree(stopped.root / "members")
    (stopped.root / "members" / "never-joined" / "wal").mkdir(parents=True)
    assert "--backup" in stopped.refused("recover", "--yes")
    assert "volumes" not in stopped.refused("recover", backup, key).partition("Loss:")[2]
    stopped.ok("recover", backup, key, "--yes")
    assert balance(stopped) == "2"

    stopped.wait("the data is loaded", Layout(stopped.root).used_origin.exists)
    stopped.here("down")
    assert "already" in stopped.refused("recover", backup, key, "--yes")

    layout = Layout(stopped.root)
    layout.used_origin.rename(layout.origin)  # as if the members had never loaded the data
    (layout.root / HISTORY_FILE).unlink()
    first = min((original / "backups").glob("*Z.dwcpbackup"))
    stopped.ok("recover", f"--backup={first}", key, "--accept-unproven", "--yes")
    assert balance(stopped) == "1"


def test_a_recovered_cluster_that_breaks_is_not_just_restarted(
    stopped: Local, original: Path
) -> None:
    layout = Layout(stopped.root)
    stopped.ok("recover", "--yes")
    stopped.here("put", "balance", "4")
    history = layout.root / HISTORY_FILE
    stopped.wait("the data is loaded", layout.used_origin.exists)
    stopped.wait("an entry", lambda: history.exists() and json.loads(history.read_text())["index"])
    stopped.here("down")
    asyncio.run(read_only_platform(layout).serve_backup())  # as for a member that stays silent
    assert "no acknowledged write" in stopped.refused("recover")

    shutil.rmtree(layout.members)
    backup = (f"--backup={original / 'backups'}", f"--key-file={original / 'key'}")
    loss = stopped.refused("recover", *backup, "--accept-unproven")
    assert "all writes since the last recovery" in loss


def test_a_backup_may_be_from_the_history_that_went_back(stopped: Local, original: Path) -> None:
    alarm = VerifiedHistory(epoch=0, record_hash="", index=1, went_back=True)
    (stopped.root / HISTORY_FILE).write_bytes(msgspec.json.encode(alarm))
    backup = (f"--backup={original / 'backups'}", f"--key-file={original / 'key'}")
    assert "writes before entry 1 may be lost" in stopped.refused("recover", *backup)


def test_a_recovery_takes_the_newest_backup_in_a_bucket(
    stopped: Local, original: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = "s3://backups/single"
    (tmp_path / "s3").mkdir()
    with s3_server(tmp_path / "s3") as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        for file in (original / "backups").iterdir():
            Bucket(url).write(file.name, iter([file.read_bytes()]))
        stopped.ok("recover", f"--backup={url}", f"--key-file={original / 'key'}", "--yes")
        assert balance(stopped) == "2"
        for _ in range(2):
            stopped.here("backup create", f"--to={url}-new", "--keep=1")
        backup, lineage = sorted(file.name for file in Bucket(f"{url}-new").files())
        assert lineage == backup.replace(".dwcpbackup", ".lineage")


def test_the_service_starts_the_new_cluster(stopped: Local, original: Path) -> None:
    shutil.rmtree(stopped.root / "members")
    command = ["env", "DWCP_SERVICE=1", *stopped.command, "up", "--data", str(stopped.root)]
    started: list[subprocess.Popen[bytes]] = []

    def restart_on_failure() -> None:
        for _ in range(20):
            started.append(subprocess.Popen(command))
            if started[-1].wait() == 0:
                return

    file = Layout(stopped.root).supervisor_file
    with ThreadPoolExecutor() as pool:
        pool.submit(restart_on_failure)
        try:
            stopped.wait("the service", file.exists)
            backup = (f"--backup={original / 'backups'}", f"--key-file={original / 'key'}")
            stopped.here("recover", *backup, "--yes")
            assert started[0].returncode == -signal.SIGKILL
            assert json.loads(file.read_text())["pid"] == started[-1].pid
            assert balance(stopped) == "2"
        finally:
            stopped.here("down")


def test_the_supervisor_learns_the_cluster_version_of_the_data(stopped: Local) -> None:
    replace_cluster(stopped.root)
    platform = read_only_platform(Layout(stopped.root))
    assert asyncio.run(platform.served_backup(begun=False)).cluster_version == CLUSTER_VERSION


def test_a_refusal_changes_nothing(stopped: Local, monkeypatch: pytest.MonkeyPatch) -> None:
    before = contents(stopped.root)
    question = stopped.refused("recover")
    assert "no acknowledged write" in question
    assert "drops the history of all keys" in question
    with switch.claim(Layout(stopped.root)) as draft:
        assert "another recovery" in stopped.refused("recover", "--yes")
        assert draft.parent.exists()
    nearly_full = shutil.disk_usage(stopped.root)._replace(free=2**20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: nearly_full)
    assert "make room" in stopped.refused("recover", "--yes")
    assert contents(stopped.root) == before


def test_consent_does_not_cover_a_greater_loss(stopped: Local, original: Path) -> None:
    stopped.ok("up", "--detach")
    stopped.here("put", "balance", "4")
    stopped.here("down")
    revisions = []

    def consents(verified: Verified) -> bool:
        revisions.append(verified.revision)
        shutil.rmtree(stopped.root / "members")
        shutil.copytree(original / "data" / "members", stopped.root / "members")
        return len(revisions) == 1

    with pytest.raises(RefusedChangeError, match="not changed"):
        replace_cluster(stopped.root, consents)
    assert revisions == [5, 4]
    assert not Layout(stopped.root).former.exists()


def test_a_kill_at_any_step_leaves_the_old_cluster_or_the_new_one(
    stopped: Local, tmp_path: Path
) -> None:
    Layout(stopped.root).next_admin_key.write_bytes(new_key())
    before = contents(stopped.root)
    former = switch.former_folder(Layout(stopped.root))
    volumes = contents(stopped.root / "members")
    crashes: list[Layout] = []

    def copying_first(call: Callable[..., None]) -> Callable[..., None]:
        """A copy of the directory is what a kill would leave: no `finally` has cleaned it up."""

        def step(*arguments: object, **options: object) -> None:
            if not crashes or contents(stopped.root) != contents(crashes[-1].root):
                crashes.append(Layout(tmp_path / f"crash-{len(crashes)}"))
                shutil.copytree(stopped.root, crashes[-1].root)
            call(*arguments, **options)

        return step

    with pytest.MonkeyPatch.context() as patches:
        for name in ("replace", "unlink", "rmdir"):
            patches.setattr(os, name, copying_first(getattr(os, name)))
        replace_cluster(stopped.root)
    after = contents(stopped.root)
    assert contents(former / "members") == volumes
    assert after[Path("admin.key")] == before[Path("admin.next.key")]

    committed = [layout for layout in crashes if layout.recovery_plan.exists()]
    uncommitted = crashes[: crashes.index(committed[0])]
    assert len(committed) > 10
    assert len(uncommitted) > 5
    for layout in committed:
        with pytest.raises(LocalError, match="dwcp recover"):
            prepare(layout.root, None)
    rebooted = shutil.copytree(committed[0].root, tmp_path / "rebooted")
    for layout in crashes:
        if layout in uncommitted:
            assert before.items() <= contents(layout.root).items()
            replace_cluster(layout.root)
            assert open_layout(layout.root).manifest.spec.restore is not None
        else:
            replace_cluster(layout.root, lambda _: pytest.fail("the user has consented before"))
            assert contents(layout.root) == after

    with local_cluster(rebooted) as local:
        local.ok("up", "--detach")
        assert balance(local) == "3"
        assert (
            newest_record(Layout(rebooted)).cluster_id.hex()
            == read_cluster(stopped.root).cluster_id
        )


@pytest.mark.parametrize("name", ["clients", "manifest.yaml"])
def test_a_bind_mount_is_refused_before_any_change(stopped: Local, name: str) -> None:
    unshare = ["unshare", "--map-root-user", "--mount"]
    if not shutil.which("unshare") or subprocess.call([*unshare, "true"]) != 0:
        pytest.skip("needs mount namespaces")
    (stopped.root / "clients").mkdir(exist_ok=True)
    (stopped.root / "clients" / "revoked.key").write_bytes(new_key())
    before = contents(stopped.root)
    mount = ["sh", "-c", 'mount --bind "$0" "$0" && exec "$@"', str(stopped.root / name)]
    command = [*unshare, *mount, *stopped.command, "recover", f"--data={stopped.root}", "--yes"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    assert f"{name} is a link or a mount point" in done.stderr
    assert contents(stopped.root) == before


@pytest.mark.parametrize("linked", ["members/single-0", "members"])
def test_a_member_keeps_its_own_disk(stopped: Local, tmp_path: Path, linked: str) -> None:
    link = stopped.root / linked
    link.symlink_to(link.rename(tmp_path / "disk"))
    volume = Layout(stopped.root).volume("single-0")
    (volume.parent / "README").touch()
    for count in (1, 2):
        before = (volume / "identity.key").read_bytes()
        stopped.ok("recover", "--yes")
        assert balance(stopped) == "3"
        stopped.here("down")
        assert link.is_symlink()
        kept = [key.read_bytes() for key in stopped.root.glob("former/*/members/*/identity.key")]
        assert before in kept
        assert len(kept) == count


def test_a_new_volume_is_lost_before_the_genesis_is_signed(stopped: Local) -> None:
    layout = Layout(stopped.root)
    replace_cluster(stopped.root)
    assert "`dwcp recover" in stopped.refused("backup create", f"--to={stopped.root}", code=3)
    committed = shutil.copytree(stopped.root, stopped.root.with_name("committed"))
    stopped.ok("up", "--detach")
    stopped.here("down")
    shutil.copy(layout.record, committed)  # it names a member whose key is about to be lost
    shutil.rmtree(stopped.root)
    committed.rename(stopped.root)
    stopped.ok("recover")
    assert balance(stopped) == "3"


def test_consent_does_not_cover_another_history(stopped: Local, tmp_path: Path) -> None:
    with local_cluster(shutil.copytree(stopped.root, tmp_path / "other")) as other:
        for local, values in ((stopped, "4"), (other, "56789")):
            local.ok("up", "--detach")
            for value in values:
                local.here("put", "balance", value)
            local.here("down")
    revisions = []

    def consents(verified: Verified) -> bool:
        revisions.append(verified.revision)
        shutil.rmtree(stopped.root / "members")
        shutil.copytree(other.root / "members", stopped.root / "members")
        return len(revisions) == 1

    with pytest.raises(RefusedChangeError, match="not changed"):
        replace_cluster(stopped.root, consents)
    assert revisions == [5, 9]


def test_a_quorum_that_serves_nothing_is_watched_until_it_fails(stopped: Local) -> None:
    layout = Layout(stopped.root)
    stopped.ok("up", "--detach")
    with pytest.raises(in_place.QuorumAliveError):
        in_place.check_no_quorum(layout, pytest.fail)
    supervisor = find_supervisor(read_supervisor(layout))
    assert supervisor is not None
    warnings = []

    def kill_after_two_checks(warning: str) -> None:
        warnings.append(warning)
        if len(warnings) == 2:
            find_members(layout, ["single-0"])["single-0"].kill()

    supervisor.suspend()
    try:
        layout.status.unlink()
        in_place.check_no_quorum(layout, kill_after_two_checks)
    finally:
        supervisor.resume()
    assert len(warnings) == 2


def test_a_member_stops_while_it_loads_the_data(stopped: Local, tmp_path: Path) -> None:
    layout = Layout(stopped.root)
    stopped.ok("recover", "--yes")
    stopped.here("down")
    volume = layout.volume("single-0")
    for file in (volume / DONE, volume / "log-opened", *volume.glob("wal/*")):
        file.unlink()
    endless = tmp_path / "endless"
    os.mkfifo(endless)
    cluster_file = read_cluster(layout.root)
    command = member_command(layout, cluster_file, cluster_file.member("single-0"))
    # Opening the pipe waits until the member reads it.
    with subprocess.Popen([*command, f"--restore={endless}"]) as member, endless.open("wb"):
        member.terminate()
        assert member.wait(timeout=20) == 0
