"""Backups to a real S3 server (SeaweedFS), using the same commands as the operator's Pods."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from dwcp_operator.backups.catalog import Catalog, time_text
from dwcp_operator.backups.download import make_permit
from dwcp_operator.backups.encryption import read_key
from dwcp_operator.backups.storage import Bucket
from dwcp_operator.kube import restore
from dwcp_operator.kube.objects import backup as build
from dwcp_operator.kube.objects.secrets import data_of
from dwcp_operator.resource.backups import DWCPBackup
from support.audit import audited
from support.backups.history import History, rows, run, times_of_writes
from support.backups.pods import PROGRAMS, SETTINGS, as_process, running, served_origin
from support.cli.local import Local
from support.kube.backups import mounted
from support.kube.subjects import resource, subject
from support.peers.s3 import s3_server
from support.replica.backups import from_backup, keys
from support.replica.ports import free_port

pytestmark = [pytest.mark.programs, pytest.mark.timeout(600)]


@pytest.fixture(scope="module", autouse=True)
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    with (
        s3_server(tmp_path_factory.mktemp("s3")) as variables,
        pytest.MonkeyPatch.context() as patch,
    ):
        for name, value in variables.items():
            patch.setenv(name, value)
        yield variables


@pytest.mark.parametrize("where", ["s3", "claim"])
async def test_the_pods_back_up_and_restore_a_cluster(
    where: str, s3: dict[str, str], tmp_path: Path
) -> None:
    """Restore from S3 (encrypted, to a point in time) and from a volume (plain, by file name)."""
    root, port = tmp_path / "pod", free_port()
    bucket = {"url": "s3://backups/pods/", "endpoint": s3["AWS_ENDPOINT_URL"], "secretName": "s3"}
    store = {"s3": bucket, "keySecretName": "key"} if where == "s3" else {"claim": "backups"}
    raw = {**resource(cluster="demo", incremental=5, **store), "kind": "DWCPBackup"}
    attempt = build.BackupJob(DWCPBackup.model_validate(raw), "uid", "permit")
    pod = build.backup_pod(attempt, subject(), SETTINGS)
    async with History(tmp_path / "old") as old:
        await old.begin()
        secrets = {
            "s3": {k.replace("DWCP_S3_CA", "ca.crt"): v.encode() for k, v in s3.items()},
            "key": {"backup.key": old.key.read_bytes()},
            "demo-client": {"genesis.msgpack": msgspec.msgpack.encode(old.genesis)},
            "permit": {"permit": make_permit(old.genesis.record, old.operator.admin)},
        }
        for count in (3, 15, 2):
            await old.write(count)
            with running(*as_process(pod, secrets, root)) as process:
                assert await asyncio.to_thread(process.wait) == 0
    row = json.loads((root / "dev/termination-log").read_text())
    assert row["file"].endswith(".0002.dwcpbackup")

    source = {**store, "genesisHash": row["genesis"]}
    if where == "s3":
        times = times_of_writes(Catalog(Bucket(bucket["url"]), read_key(old.key)))
        source["time"] = time_text(times[b"k007"] / 1000)
        expected = sorted(key for key in times if times[key] <= times[b"k007"])
    else:
        source["file"] = Path(row["file"]).name
        expected = [b"k%03d" % number for number in range(20)]
    pod, open_port = build.restore_pod(subject(bootstrap={"backup": source}), SETTINGS), free_port()
    pod["spec"]["containers"][0]["args"].append(f"--origin-port={open_port}")
    held = restore.new_secret(subject())
    secrets[subject().restore_secret] = data_of(held)
    trust, tls = restore.server_trust(held), mounted(held, "member", tmp_path / "tls")
    with running(*as_process(pod, secrets, root, port)) as process:
        origin = await asyncio.to_thread(served_origin, open_port, trust, process)
        url = f"https://127.0.0.1:{port}/backup"
        async with from_backup(tmp_path / "new", url, origin, tls) as new:
            assert await keys(new, await new.bootstrap()) == expected


async def test_a_schedule_keeps_whole_chains_and_damage_is_found(tmp_path: Path) -> None:
    url, policy = "s3://backups/schedule", ("--incremental", "1", "--keep", "2")
    async with History(tmp_path) as cluster:
        await cluster.begin()
        command = [PROGRAMS / "dwcp", "backup", "create", *cluster.options, "--to", url, *policy]
        with running([*command, "--every", "0.1"]) as process:
            for _ in range(5):
                await cluster.write(2)
                assert b"revision" in await asyncio.to_thread(process.stdout.readline)
        await cluster.create(url, *policy)
    assert len(rows("verify", url, *cluster.options)) == 2
    bucket = Bucket(url)
    old, new = Catalog(bucket, None).chains()
    bucket.delete(old.name(0))
    bucket.write(new.name(0), iter([b"".join(bucket.read(new.name(0)))[:-1]]))
    error = run("verify", url, *cluster.options, code=1)
    assert f"{old.name(0)} is missing" in error
    assert f"{new.name(0)}: it is damaged" in error


async def test_an_audit_archive_can_share_the_prefix_of_backups(tmp_path: Path) -> None:
    url = "s3://backups/audit"
    async with History(tmp_path) as cluster:
        await cluster.begin()
        cluster.client.save(tmp_path / "client.key")
        words = ("archive create", "--to", url, "--key-file", str(cluster.key))
        for _ in range(2):
            await cluster.write(2)
            await asyncio.to_thread(Local(tmp_path).here, *words)
            await cluster.create(url, "--keep", "1")
    _, *found = audited(url, *cluster.options, "--offline")
    assert [row["revision"] for row in found] == [2, 3, 4, 5]


KILLED = """
import os, signal
from dwcp_operator.backups.storage import Bucket
def pieces():
    yield from [bytes(2**20)] * 22  # more parts than are sent at once, so some have arrived
    os.kill(os.getpid(), signal.SIGKILL)
Bucket("s3://backups/killed").write("a.dwcpbackup", pieces())
"""


def test_an_interrupted_upload_leaves_no_backup_and_can_be_repeated(tmp_path: Path) -> None:
    assert subprocess.call([sys.executable, "-c", KILLED]) == -signal.SIGKILL
    catalog = Catalog(Bucket("s3://backups/killed"), bytes(32))
    assert not catalog.chains()
    (tmp_path / "a").write_bytes(data := os.urandom(11 * 2**20))
    catalog.add("a.dwcpbackup", tmp_path / "a")
    assert b"".join(catalog.read("a.dwcpbackup")) == data


def test_wrong_credentials_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "not-the-secret")
    error = run("list", "s3://backups/any", code=1)
    assert "SignatureDoesNotMatch" in error
    assert "not-the-secret" not in error
