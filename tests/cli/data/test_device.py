"""`dwcp device`, and the commands for a fleet's documents, through a public address."""

import json
import re
import shutil
import socket
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from dwcp_operator.local import ports
from dwcp_runtime.identity import Ed25519Signer
from dwcp_runtime.net.public_address import PORTS
from support.cli.local import Local, local_cluster, manifest_with
from support.cli.sites import local_sites

pytestmark = [pytest.mark.timeout(300), pytest.mark.thorough]

HOST = "127.0.0.77"
"""No other test listens on this address."""
CLIENTS = [
    {"name": "default", "read": [""], "write": [""], "admin": True},
    {"name": "fleet", "read": ["documents/wanted"], "write": ["documents/reported/{device}"]},
]


@dataclass
class Fleet:
    cluster: Local
    admin: Local
    enroller: Local
    root: Path
    address: str

    def enroll(self, *words: str) -> str:
        return self.enroller.here("device enroll", *words, "--to", str(self.root))

    def refusal(self, *words: str) -> str:
        return self.enroller.refused("device enroll", *words, "--to", str(self.root))

    def report(self, name: str, *options: str) -> str:
        device = Local(self.root / name)
        copies = ("--documents", str(device.root / "copies"))
        return device.here("doc edit", f"reported/{name}", "--increment", "n=1", *copies, *options)

    def count(self, name: str) -> int:
        return int(json.loads(self.admin.here("doc get", f"reported/{name}"))["n"])

    def export(self) -> None:
        self.cluster.here("admin client export", "default", str(self.admin.root))
        self.cluster.here("admin client export", "fleet", str(self.enroller.root))


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    (first,) = ports.choose(1)
    address = f"{HOST}:{first}"
    with local_cluster(tmp_path / "cluster") as cluster:
        cluster.start(manifest_with(tmp_path, clients=CLIENTS, public={"address": address}))
        admin = Local(tmp_path / "admin")
        fleet = Fleet(cluster, admin, Local(tmp_path / "enroller"), tmp_path / "devices", address)
        fleet.export()
        yield fleet


def status_of(url: str) -> int:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        with urllib.request.urlopen(url, context=context, timeout=30) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def test_devices_are_enrolled_listed_followed_and_revoked(fleet: Fleet) -> None:
    for path in ("metrics", "readyz", "dwcp/v1/status", "dwcp/v1/evidence", "dwcp/v1/backup"):
        assert status_of(f"https://{fleet.address}/{path}") == 404
    assert status_of(f"https://{fleet.address}/dwcp/v1/epochs") == 200
    assert fleet.admin.here("put", "key", "value") == "OK\n"

    elsewhere = fleet.root.with_name("elsewhere")
    assert "cannot enroll" in fleet.admin.refused("device enroll", "a", "--to", str(elsewhere))
    assert not elsewhere.exists()
    own_key = Ed25519Signer.generate()
    assert "enrolled: 2," in fleet.enroll("pump", f"valve={own_key.public_key.hex()}")
    assert "enrolled: 1, enrolled before: 1" in fleet.enroll("pump", "idle")
    assert "revoke it first" in fleet.refusal("valve")
    own_key.save(fleet.root / "valve" / "client.key")
    for name in ("pump", "valve"):
        assert fleet.report(name) == "safe\n"

    assert re.search(
        r"idle +fleet +20\S+ +never\npump +fleet +20\S+ +20", fleet.admin.here("device list")
    )
    assert re.search(r"reported/pump +fleet +pump +20", fleet.admin.here("doc list", "reported/"))
    lines = fleet.admin.here("doc watch", "reported/", "--prefix", "--count", "2").splitlines()
    shown = {change["last_edit"]["device"]: change["view"] for change in map(json.loads, lines)}
    assert shown == {"pump": {"n": 1}, "valve": {"n": 1}}

    assert fleet.enroller.here("device revoke", "pump") == "revoked\n"
    assert "no device" in fleet.enroller.refused("device revoke", "pump")
    assert "no longer enrolled" in fleet.refusal("idle", "pump")
    assert "empty prefix" in fleet.admin.refused("doc delete", "", "--prefix", code=2)
    assert fleet.admin.here("doc delete", "reported/", "--prefix") == "deleted 2\n"


def test_a_second_cluster_cannot_use_the_same_public_ports(fleet: Fleet, tmp_path: Path) -> None:
    host, _, first = fleet.address.partition(":")
    overlapping = {"address": f"{host}:{int(first) - 10}"}
    second = Local(tmp_path / "second")
    refusal = second.refused("up", "-f", str(manifest_with(tmp_path, public=overlapping)))
    assert (
        f"spec.public.address needs 20 free ports, but another process has port {first}" in refusal
    )
    assert not second.root.exists()


def test_commands_say_that_they_cannot_use_the_public_address(fleet: Fleet) -> None:
    fleet.cluster.here("down")
    for command in ("status", "links", "admin verify-chain"):
        ended = fleet.admin.dwcp(command)
        assert "cannot use the public address" in " ".join((ended.stdout + ended.stderr).split())


@pytest.mark.slow
def test_a_device_sleeps_through_the_replacement_of_all_members(fleet: Fleet) -> None:
    fleet.enroll("pump")
    fleet.report("pump")
    assert fleet.report("pump", "--offline") == "local\n"
    for name in fleet.cluster.names():
        fleet.cluster.here("admin replace", name)
    host, _, first = fleet.address.partition(":")
    fleet.cluster.wait("the first members have stopped", lambda: not is_open(host, int(first) + 3))
    assert fleet.report("pump") == "safe\n"
    assert fleet.count("pump") == 3
    assert sum(is_open(host, int(first) + slot) for slot in range(PORTS)) == 4


def is_open(host: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


@pytest.mark.slow
def test_devices_and_revocations_survive_a_restore(fleet: Fleet, tmp_path: Path) -> None:
    fleet.enroll("pump", "stolen")
    fleet.report("pump")
    fleet.report("stolen")
    fleet.enroller.here("device revoke", "stolen")
    fleet.cluster.here("backup create", "--to", str(tmp_path))
    (backup,) = map(str, tmp_path.glob("*.dwcpbackup"))
    fleet.report("pump", "--offline")
    fleet.cluster.here("down")

    with local_cluster(tmp_path / "restored") as restored:
        manifest = str(tmp_path / "cluster.yaml")
        done = fleet.cluster.dwcp(
            "backup restore", backup, "--to", str(restored.root), "-f", manifest, "--gateway", "off"
        )
        assert done.returncode == 0, done.stderr
        assert "repeat any later change" not in done.stderr, "the old volumes know all changes"
        fleet.cluster = restored
        for client in (fleet.admin, fleet.enroller):
            shutil.rmtree(client.root)
        fleet.export()
        assert "enrolled: 0, enrolled before: 1" in fleet.enroll("pump")
        assert "no longer enrolled" in fleet.refusal("stolen")
        assert fleet.report("pump") == "safe\n"
        assert (fleet.count("pump"), fleet.count("stolen")) == (3, 1)


@pytest.mark.slow
def test_devices_and_revocations_survive_a_recovery(fleet: Fleet) -> None:
    fleet.enroll("pump", "stolen")
    fleet.report("pump")
    fleet.enroller.here("device revoke", "stolen")
    fleet.report("pump", "--offline")
    lost = fleet.cluster.names()[:2]
    fleet.cluster.here("down")
    for name in lost:
        shutil.rmtree(fleet.cluster.root / "members" / name)
    fleet.cluster.ok("recover", "--yes")
    fleet.export()
    assert "enrolled: 0, enrolled before: 1" in fleet.enroll("pump")
    assert "stolen" not in fleet.enroller.here("device list")
    assert fleet.report("pump") == "safe\n"
    assert fleet.count("pump") == 3


@pytest.mark.slow
def test_an_old_export_tells_devices_of_new_members(tmp_path: Path) -> None:
    with local_cluster(tmp_path / "cluster") as cluster:
        cluster.start(manifest_with(tmp_path, clients=CLIENTS, trust="Crash", replicas=1))
        enroller = Local(tmp_path / "enroller")
        fleet = Fleet(cluster, Local(tmp_path / "admin"), enroller, tmp_path / "devices", "")
        fleet.export()
        fleet.enroll("sleeper")
        (founder,) = cluster.names()
        cluster.here("scale", "--replicas=3")
        enroller.here("device list")  # it learns of the new members
        cluster.here("admin replace", founder)
        cluster.settle()

        sleeper = Local(fleet.root / "sleeper")
        assert "enroll it again" in sleeper.refused("doc get", "wanted", "--timeout=2")
        fleet.enroll("sleeper", "pump")
        assert fleet.report("sleeper") == "safe\n"
        assert fleet.report("pump") == "safe\n"


@pytest.mark.slow
def test_a_site_serves_a_fleet(tmp_path: Path) -> None:
    prefixes = [{"prefix": "documents/", "quota": "8Mi", "write": ["paris"]}]
    with local_sites(tmp_path) as sites:
        paris, ohio, *_ = sites.found(prefixes=prefixes)
        paris.here("admin client add", "fleet", "--write", "documents/reported/{device}")
        enroller = Local(tmp_path / "enroller")
        paris.here("admin client export", "fleet", str(enroller.root))
        fleet = Fleet(paris, ohio, enroller, tmp_path / "devices", paris.line["address"])
        fleet.enroll("pump")
        for _ in range(2):
            assert fleet.report("pump") == "safe\n"
        assert fleet.count("pump") == 2
        assert "needs the right" in ohio.refused("device revoke", "pump")
        assert enroller.here("device revoke", "pump") == "revoked\n"
