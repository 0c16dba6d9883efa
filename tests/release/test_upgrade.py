"""A cluster of the previous version is upgraded while clients of both versions write.

The previous version is the commit of the newest freeze, so this test needs a checkout with history.
It is updated to the working tree, and then to a copy of that with the next cluster version.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from dwcp.wire.constants import CLUSTER_VERSION
from dwcp.wire.records import OTHER_FORMAT
from support import pinned_numbers
from support.cli.local import QUICKSTART, Local, left_running, local_cluster
from support.freeze import FROZEN
from support.pages import Page
from support.replica.next_version import with_new_setting, with_next_version
from support.replica.ports import free_port
from support.stored_data import KEYS, UNREADABLE, unpacked
from tools.commands import ROOT, run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PREVIOUS_VERSION, PREVIOUS = max(FROZEN.items())
NEW_VERSION = CLUSTER_VERSION + 1
FOLDERS = ("cli", "client", "gateway", "operator", "replica", "runtime")
WORKING_TREE = ":".join(str(ROOT / name) for name in FOLDERS)
WRITER = """
import asyncio, json, sys, time
from dwcp import Client
from steady import Steady

async def main(directory, name):
    async with Client.from_directory(directory) as client:
        await client.put(name, "connected")
        load, start = Steady(client, 4, name, rest_s=0.05), time.monotonic()
        load.begin()
        print(flush=True)
        await asyncio.to_thread(sys.stdin.read)
        await load.end()
        pause_s = round(load.pause_s(start, time.monotonic()), 1)
        problems = [*await load.lost_and_repeated(), load.errors, list(client.liars)]
        print(json.dumps({"writes": load.operations, "pause_s": pause_s, "problems": problems}))

asyncio.run(main(*sys.argv[1:]))
"""


def name_version(folder: Path, version: str) -> None:
    """Give code a version, because `dwcp restart` replaces only a supervisor of another one."""
    metadata = folder / f"dwcp-{version}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Metadata-Version: 2.1\nName: dwcp\nVersion: {version}\n")


def checked_out(commit: str, folder: Path) -> str:
    """The PYTHONPATH of a commit, which calls itself version 0.0.1."""
    run("git", "archive", f"--output={folder}/source.tar", commit, *FOLDERS)
    run("tar", "-C", folder, "-xf", folder / "source.tar")
    name_version(folder / FOLDERS[0], "0.0.1")
    return ":".join(str(folder / name) for name in FOLDERS)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Local]:
    with local_cluster(tmp_path / "d") as local:
        yield local


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> str:
    return checked_out(PREVIOUS, tmp_path_factory.mktemp("previous"))


@pytest.fixture(scope="module")
def newer(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The PYTHONPATH of the working tree with a new setting and the next cluster version."""
    folder = tmp_path_factory.mktemp("newer")
    records = shutil.copytree(ROOT / "client/dwcp", folder / "dwcp") / "wire/records.py"
    records.write_text(with_new_setting(records.read_text()))
    constants = records.with_name("constants.py")
    constants.write_text(with_next_version(constants.read_text()))
    name_version(folder, "99.0.0")
    return str(folder)


@contextmanager
def writing(root: Path, name: str, python_path: str) -> Iterator[dict[str, Any]]:
    """Write from another process. The result is complete after the block."""
    command = ["env", f"PYTHONPATH={python_path}", sys.executable, "-c", WRITER, root, name]
    result: dict[str, Any] = {}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=ROOT / "tests" / "support" / "cli", **pipes) as writer:
        assert writer.stdout.readline(), "the writer did not start"
        yield result
        result.update(json.loads(writer.communicate()[0]))
    assert result["writes"] > 0
    assert result["problems"] == [0, 0, {}, []], "lost, repeated, errors, liars"


def python_paths(local: Local) -> list[str | None]:
    """Which code the members, the supervisor and the gateway run."""
    files = (local.root / name for name in ("supervisor.json", "gateway.json"))
    pids = [*local.pids().values(), *(json.loads(file.read_text())["pid"] for file in files)]
    return [psutil.Process(pid).environ().get("PYTHONPATH") for pid in pids]


def restart_with(root: Path, python_path: str) -> None:
    """Update a cluster to this code, one member at a time."""
    local = Local(root)
    local.command = ["env", f"PYTHONPATH={python_path}", *local.command]
    local.ok("restart")
    assert python_paths(local) == [python_path] * 6


def cluster_versions(local: Local) -> set[int]:
    """The cluster versions that the members have noted on their volumes."""
    markers = (local.root.glob(f"*/{name}/cluster-version-*[0-9]") for name in local.pids())
    return {max(int(path.name.rpartition("-")[2]) for path in paths) for paths in markers}


def test_nothing_that_was_frozen_has_been_recorded_again() -> None:
    for commit in FROZEN.values():
        changes = ("diff", "--exit-code", "--stat", "--no-renames", "--diff-filter=MD", commit)
        run("git", *changes, "--", "tests/release/logs", "tests/release/fixtures")


def test_no_frozen_number_has_been_edited() -> None:
    """Only the values count, since a constant may get a better name."""
    for cluster_version, commit in FROZEN.items():
        path = pinned_numbers.file_of(cluster_version)
        frozen = json.loads(run("git", "show", f"{commit}:{path.relative_to(ROOT)}"))
        current = json.loads(path.read_text())
        assert Counter(frozen.values()) <= Counter(current.values())


def test_the_previous_code_hides_the_installed_code(previous: str) -> None:
    program = "import dwcp, dwcp_replica; print(*dwcp.__path__, *dwcp_replica.__path__, sep=':')"
    output = run("env", f"PYTHONPATH={previous}", sys.executable, "-P", "-c", program)
    assert {str(Path(path).parent) for path in output.split(":")} < set(previous.split(":"))


def test_a_cluster_with_another_format_is_refused_and_left_as_it_is(
    cluster: Local,
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    old, folder = Local(cluster.root), tmp_path_factory.mktemp("other")
    constants = shutil.copytree(ROOT / "client/dwcp", folder / "dwcp") / "wire/constants.py"
    constants.write_text(
        constants.read_text().replace("STATE_FORMAT: Final =", "STATE_FORMAT = 1 +")
    )
    old.command = ["env", f"PYTHONPATH={folder}", *old.command]
    old.ok("up", "-f", str(QUICKSTART), "--detach")
    old.ok("put", "colour", "blue")
    backup = old.ok("backup create", "--to", str(folder), "-o", "json")
    running = left_running(cluster.root)

    def refused(command: str, *words: str) -> None:
        done = cluster.dwcp(command, *words)
        assert done.returncode != 0, command
        assert "`dwcp migrate`" in done.stderr, done.stderr

    refused("restart")
    refused("status")
    refused("get", "colour")
    refused("backup verify", json.loads(backup)["file"], "--genesis", json.loads(backup)["genesis"])
    assert left_running(cluster.root) == running
    cluster.ok("down")
    assert not left_running(cluster.root)
    refused("up", "-f", str(QUICKSTART), "--detach")
    old.ok("up", "-f", str(QUICKSTART), "--detach")
    assert old.ok("get", "colour") == "colour\nblue\n"


def test_the_changelog_brings_the_keys_of_0_1_0_across(tmp_path: Path) -> None:
    clone = tmp_path / "clone"
    clone.mkdir()
    with (
        local_cluster(unpacked(UNREADABLE, tmp_path).rename(clone / ".dwcp")) as old,
        local_cluster(tmp_path / "new-cluster") as new,
        Page(ROOT / "CHANGELOG.md", clone, {"GIT_DIR": str(ROOT / ".git")}) as page,
    ):
        page.own = {"2379": str(free_port()), "2381": str(free_port())}
        old.command = [str(tmp_path / "dwcp-0.1.0/.venv/bin/dwcp")]
        page.run("git archive", "make")
        old.ok("up", "--detach")
        keys = old.ok("get", "", "--prefix")
        assert keys.count("ledger/") == KEYS
        assert OTHER_FORMAT in page.sh("dwcp status", code=3)

        page.run("dwcp down", "../dwcp-0.1.0/", "dwcp up --create", "dwcp migrate")
        assert old.ok("get", "", "--prefix") == keys
        page.run("dwcp del", "dwcp down", "dwcp up")
        assert not left_running(old.root)
        assert new.ok("get", "", "--prefix") == keys
        health = f"http://127.0.0.1:{page.own['2379']}/health"
        with urllib.request.urlopen(health, timeout=30) as response:
            assert json.load(response)["health"] == "true"
        new.ok("lease revoke", new.ok("lease list").split()[-1])
        assert new.ok("get", "leased") == ""

        # The changelog says that documents and settings such as spec.appendOnly stay behind.
        assert "notes" not in new.ok("doc list")
        new.ok("del", "ledger/000")


@pytest.mark.parametrize("mode", ["Datacenter", "Internet"])
def test_a_rolling_upgrade_loses_nothing(
    cluster: Local,
    previous: str,
    newer: str,
    mode: str,
    tmp_path: Path,
    tell: Callable[[str], None],
) -> None:
    old, port, manifest = Local(cluster.root), free_port(), tmp_path / "cluster.yaml"
    old.command = ["env", f"PYTHONPATH={previous}", *old.command]
    cluster.command = ["env", f"PYTHONPATH={newer}", *cluster.command]
    # At each checkpoint, members of both versions must agree on the digest of the state.
    manifest.write_text(f"{QUICKSTART.read_text()}  mode: {mode}\n")
    old.ok("up", "-f", str(manifest), "--detach", "--gateway", str(port))
    old.ok("put", "colour", "blue")
    old.ok("doc edit", "notes", "--append", "body=Hello")
    members = old.pids().keys()

    assert python_paths(cluster) == [previous] * 6
    assert "dwcp restart" in cluster.dwcp("up", "-f", str(manifest)).stderr
    with writing(old.root, "old", previous) as before, writing(old.root, "new", newer) as after:
        restart_with(cluster.root, WORKING_TREE)
        restart_with(cluster.root, newer)
        restart_with(cluster.root, previous)  # both updates can be rolled back
        assert cluster_versions(cluster) == {PREVIOUS_VERSION}
        restart_with(cluster.root, newer)
        cluster.wait("the version rises", lambda: cluster_versions(cluster) == {NEW_VERSION}, 180)
        old.ok("put", "older-client", "works")
    assert f"the cluster version is {NEW_VERSION}" in old.dwcp("restart").stderr
    assert python_paths(cluster) == [newer] * 6

    assert cluster.pids().keys() == members, "no member was replaced"
    assert cluster.status()["mode"] == mode
    cluster.wait("all are healthy", lambda: cluster.condition("Degraded")["status"] == "False")
    assert cluster.condition("ByzantineFault")["status"] == "False"
    assert "Hello" in cluster.ok("doc get", "notes")
    assert cluster.ok("get", "colour") == "colour\nblue\n"
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/health", timeout=30) as response:
        assert json.load(response)["health"] == "true"
    for name, load in (("old", before), ("new", after)):
        tell(f"{mode}, {name} client: {load['writes']} writes, longest pause {load['pause_s']} s")
