"""A cluster of the previous version is upgraded while clients of both versions write.

The previous version is the commit of the newest freeze, so this test needs a checkout with history.
It is updated to the working tree, and then to a copy of that with the next cluster version.
"""

import json
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest
import yaml

from dwcp_operator.local.processes import VERSION, is_alive
from dwcp_protocol.messages.constants import CLUSTER_VERSION
from support import pinned_numbers
from support.cli.local import QUICKSTART, Local, left_running, local_cluster
from support.cli.sites import NAMES, Site, Sites, agree, local_sites, policy_of, with_documents
from support.freeze import FROZEN
from support.previous_release import check_out, previous_release, release_of
from support.replica.next_version import add_resource_fields, with_new_setting, with_next_version
from support.replica.ports import free_port
from tools.commands import ROOT, run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


def python_path_of(checkout: Path) -> str:
    """The folders that hold a checkout's packages. They differ between releases."""
    folders = {module.parents[1] for module in checkout.glob("*/dwcp*/__init__.py")}
    return ":".join(map(str, sorted(folders)))


NEW_VERSION = CLUSTER_VERSION + 1
WORKING_TREE = python_path_of(ROOT)
WRITER = """
import asyncio, json, sys, time
from collections import Counter
from dwcp import Client
from steady import PUT_MS_MAX, Steady

async def follow(watch, versions):
    async with watch:
        async for response in watch:
            for event in response.events:
                assert event.kv.version == versions[event.kv.key] + 1, "lost or repeated"
                versions[event.kv.key] += 1

async def edit_until(ended, doc):
    count = 0
    while not ended.done():
        await asyncio.wait([ended], timeout=1)
        with doc.edit() as edit:
            edit.increment("edits", 1)
        await doc.safe(PUT_MS_MAX)
        count += 1
    return count

async def main(directory, name):
    async with Client.from_directory(directory) as client:
        first = await client.put(f"steady/{name}", "connected")
        versions = Counter()
        watch = client.watch(prefix=f"steady/{name}/", start_revision=first.revision)
        following = asyncio.create_task(follow(watch, versions))
        doc = client.doc(f"steady/{name}")
        await doc.synced()
        load = Steady(client, 4, name, rest_s=0.05)
        start_s = time.monotonic()
        load.begin()
        print(flush=True)
        edits = await edit_until(asyncio.create_task(asyncio.to_thread(sys.stdin.read)), doc)
        await load.end()
        pause_s = round(load.pause_s(start_s, time.monotonic()), 1)
        async with asyncio.timeout(30):
            while versions.total() < load.operations and not following.done():
                await asyncio.wait([following], timeout=0.1)
        assert not following.done(), following.exception()
        following.cancel()
        print(json.dumps({
            "writes": load.operations,
            "events": versions.total(),
            "edits": edits,
            "pause_s": pause_s,
            "problems": [*await load.lost_and_repeated(), load.errors, list(client.liars)],
        }))

asyncio.run(main(*sys.argv[1:]))
"""


def name_version(folder: Path, version: str) -> None:
    """Give code a version, because `dwcp restart` replaces only a supervisor of another one."""
    metadata = folder / f"dwcp-{version}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Metadata-Version: 2.1\nName: dwcp\nVersion: {version}\n")


def checked_out(commit: str, folder: Path) -> str:
    """The PYTHONPATH of a commit, which calls itself version 0.0.1."""
    check_out(commit, folder)
    name_version(folder / "cli", "0.0.1")
    return python_path_of(folder)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Local]:
    with local_cluster(tmp_path / "d") as local:
        yield local


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> str:
    return checked_out(previous_release().commit, tmp_path_factory.mktemp("previous"))


@pytest.fixture(scope="module")
def newer(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The PYTHONPATH of the working tree with new fields and the next cluster version."""
    folder = tmp_path_factory.mktemp("newer")
    protocol = shutil.copytree(ROOT / "protocol/dwcp_protocol", folder / "dwcp_protocol")
    records = protocol / "messages/records.py"
    records.write_text(with_new_setting(records.read_text()))
    constants = records.with_name("constants.py")
    constants.write_text(with_next_version(constants.read_text()))
    add_resource_fields(shutil.copytree(ROOT / "operator/dwcp_operator", folder / "dwcp_operator"))
    name_version(folder, "99.0.0")
    return str(folder)


def with_long_trial(folder: Path) -> Path:
    """A PYTHONPATH entry whose members wait for a day before they offer a higher version.

    On a busy machine, the usual minute can end before a rollback has reached the first member.
    """
    package = shutil.copytree(ROOT / "replica/dwcp_replica", folder / "dwcp_replica")
    module = package / "consensus/epochs/version.py"
    source = module.read_text()
    place = "TRIAL_MS: Final = "
    assert source.count(place) == 1, place
    module.write_text(source.replace(place, f"{place}86_400_000 + "))
    return folder


@contextmanager
def writing(root: Path, name: str, python_path: str) -> Iterator[dict[str, Any]]:
    """Write, watch and edit from another process. The result is complete after the block."""
    command = ["env", f"PYTHONPATH={python_path}", sys.executable, "-c", WRITER, root, name]
    result: dict[str, Any] = {}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=ROOT / "tests" / "support" / "cli", **pipes) as writer:
        assert writer.stdout.readline(), "the writer did not start"
        yield result
        result.update(json.loads(writer.communicate()[0]))
    assert result["writes"] > 0
    assert result["problems"] == [0, 0, {}, []], "lost, repeated, errors, liars"
    assert result["events"] == result["writes"]
    assert json.loads(Local(root).ok("doc get", f"steady/{name}")) == {"edits": result["edits"]}


def install(local: Local, python_path: str) -> None:
    """Run the next commands with this code."""
    local.command = ["env", f"PYTHONPATH={python_path}", *Local(local.root).command]


def python_paths(local: Local) -> set[str | None]:
    """Which code the directory's members, supervisor and gateway run."""
    files = (local.root / name for name in ("supervisor.json", "gateway.json"))
    pids = [json.loads(file.read_text())["pid"] for file in files]
    running = local.pids()
    pids += [running[volume.name] for volume in local.root.glob("members/*")]
    return {psutil.Process(pid).environ().get("PYTHONPATH") for pid in pids}


def restart_with(parts: Sequence[Local], python_path: str) -> None:
    """Update a cluster, or each of its sites in turn, to this code."""
    for part in parts:
        install(part, python_path)
        part.ok("status")
        part.ok("restart")
        assert python_paths(part) == {python_path}
        # This reads the last applied manifest of the other code, and stores its own.
        applied = part.dwcp("up", "-f", str(part.root.with_suffix(".yaml")))
        assert applied.returncode == 0, applied.stderr
        assert "Change:" not in applied.stdout + applied.stderr


def noted_version(volume: Path) -> int:
    """The cluster version on this volume, or 0 while its member still waits for the genesis."""
    markers = volume.glob("cluster-version-*[0-9]")
    return max((int(path.name.rpartition("-")[2]) for path in markers), default=0)


def cluster_versions(parts: Sequence[Local]) -> set[int]:
    """The cluster versions that the members have noted on their volumes."""
    return {noted_version(volume) for part in parts for volume in part.root.glob("members/*")}


def wait_for_version(parts: Sequence[Local], version: int) -> None:
    parts[0].wait(f"cluster version {version}", lambda: cluster_versions(parts) == {version}, 180)


def upgrade_under_load(parts: Sequence[Local], previous: str, updates: dict[int, str]) -> list[str]:
    """For each update: install it, roll back, install it again, and let the version rise.

    `updates` has the code of each cluster version. Returns a line for each client.
    """
    newest = updates[max(updates)]
    old = Local(parts[0].root)
    install(old, previous)
    old.ok("put", "shared/colour", "blue")
    old.ok("doc edit", "shared/notes", "--append", "body=Hello")
    # No manifest has this client, and none may revoke it.
    old.ok("admin client add", "app", "--read=", "--write=steady/", "--write=documents/")
    exported = old.root.with_name("app")
    old.ok("admin client export", "app", str(exported))
    long_trial = with_long_trial(old.root.with_name("long-trial"))
    assert python_paths(old) == {previous}
    wait_for_version(parts, previous_release().cluster_version)
    members = old.names()

    with writing(exported, "old", previous) as before, writing(old.root, "new", newest) as after:
        installed = previous
        for version, update in updates.items():
            versions_before = cluster_versions(parts)
            restart_with(parts, f"{long_trial}:{update}")
            restart_with(parts, installed)
            assert cluster_versions(parts) == versions_before
            restart_with(parts, update)
            wait_for_version(parts, version)
            old.ok("put", "shared/older-client", f"works with version {version}")
            if versions_before != {version}:
                too_late = Local(old.root)
                install(too_late, installed)
                assert f"the cluster version is {version}" in too_late.dwcp("restart").stderr
                assert python_paths(old) == {update}
            installed = update

    assert old.names() == members, "no member was replaced"
    old.wait("all are healthy", lambda: old.condition("Degraded")["status"] == "False")
    parts[0].ok("admin client export", "app", str(exported.with_name("app-later")))
    old_client = Local(exported.with_name("app-later"))
    install(old_client, previous)
    assert old_client.ok("get", "steady/old") == "steady/old\nconnected\n"
    for part in (old, *parts):
        assert part.condition("ByzantineFault")["status"] == "False"
        assert "Hello" in part.ok("doc get", "shared/notes")
        assert part.ok("get", "shared/colour") == "shared/colour\nblue\n"
    return [
        f"{name} client: {load['writes']} writes and events, {load['edits']} edits, "
        f"longest pause {load['pause_s']} s"
        for name, load in (("old", before), ("new", after))
    ]


def add_site(sites: Sites, name: str, python_path: str) -> Site:
    """Like `Sites.add`, but with this code from the first command on."""
    site = sites.new(name)
    install(site, python_path)
    printed = json.loads(site.ok("up", "-f", site.manifest(), "-o", "json"))
    (site.line,) = yaml.safe_load(printed["line"])
    return site


def test_nothing_that_was_frozen_has_been_recorded_again() -> None:
    since = f"{previous_release().commit}.."
    for cluster_version, commit in FROZEN.items():
        release = release_of(cluster_version).version
        frozen = (f"tests/release/logs/{cluster_version}", f"tests/release/fixtures/{release}*")
        changes = ("diff", "--exit-code", "--stat", "--no-renames", "--diff-filter=MD", commit)
        run("git", *changes, "--", *frozen)
        # The diff misses fixtures that were added to a release after its commit.
        edits = ("log", "--oneline", "--no-renames", "--diff-filter=MD", since)
        assert not run("git", *edits, "--", *frozen)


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
    old = Local(cluster.root)
    folder = tmp_path_factory.mktemp("other")
    protocol = shutil.copytree(ROOT / "protocol/dwcp_protocol", folder / "dwcp_protocol")
    constants = protocol / "messages/constants.py"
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


@pytest.mark.parametrize(("mode", "skips_a_release"), [("Datacenter", False), ("Internet", True)])
def test_a_rolling_upgrade_loses_nothing(
    cluster: Local,
    previous: str,
    newer: str,
    mode: str,
    skips_a_release: bool,
    tell: Callable[[str], None],
) -> None:
    port = free_port()
    manifest = cluster.root.with_suffix(".yaml")
    manifest.write_text(QUICKSTART.read_text())
    install(cluster, previous)
    cluster.ok("up", "-f", str(manifest), "--detach", "--gateway", str(port))
    cluster.ok("mode", mode)  # applying the manifest again must not undo this
    install(cluster, newer)
    assert "dwcp restart" in cluster.dwcp("up", "-f", str(manifest)).stderr

    updates = {CLUSTER_VERSION: WORKING_TREE, NEW_VERSION: newer}
    if skips_a_release:  # the frozen commit must then cope with the copy's new manifest fields
        del updates[CLUSTER_VERSION]
    # At each checkpoint, members of both versions must agree on the digest of the state.
    for line in upgrade_under_load([cluster], previous, updates):
        tell(f"{mode}, {line}")
    assert cluster.status()["mode"] == mode
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/health", timeout=30) as response:
        assert json.load(response)["health"] == "true"


def supervisor_of(cluster: Local) -> psutil.Process:
    return psutil.Process(json.loads((cluster.root / "supervisor.json").read_text())["pid"])


@pytest.mark.parametrize("moment", ["the supervisor has ended", "a member restarts"])
def test_an_interrupted_upgrade_still_replaces_the_gateway(
    cluster: Local, previous: str, moment: str
) -> None:
    install(cluster, previous)
    up = ("up", "--detach", "--gateway", str(free_port()))
    cluster.ok(*up, "-f", str(QUICKSTART))
    old = cluster.pids()
    install(cluster, WORKING_TREE)
    command = [*cluster.command, "restart", "--data", str(cluster.root)]
    supervisor = supervisor_of(cluster)
    with subprocess.Popen(command) as restart:
        if moment == "a member restarts":
            cluster.wait(moment, lambda: cluster.pids() != old)
        else:
            while is_alive(supervisor):  # a pause could miss the moment
                assert restart.poll() is None
        restart.send_signal(signal.SIGINT)
    assert restart.returncode == 130

    if moment == "a member restarts":  # then its supervisor fails too
        cluster.wait("two members restart", lambda: len(cluster.pids().items() - old.items()) > 1)
        supervisor = supervisor_of(cluster)
        supervisor.kill()
        cluster.wait("the supervisor has ended", lambda: not is_alive(supervisor))
        cluster.ok(*up)

    file = cluster.root / "gateway.json"
    cluster.wait("a new gateway", lambda: json.loads(file.read_text())["version"] == VERSION, 120)
    assert not set(old.values()) & set(cluster.pids().values()), "the gateway goes last"
    cluster.settle()
    assert python_paths(cluster) == {WORKING_TREE}


def test_a_rolling_upgrade_of_sites_loses_nothing(
    previous: str, tmp_path: Path, tell: Callable[[str], None]
) -> None:
    with local_sites(tmp_path) as sites:
        for name in NAMES:
            add_site(sites, name, previous).gateway = str(free_port())
        policy = with_documents(policy_of(sites.all))
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda site: site.apply(policy=policy), sites.all))
        for site in sites.all:
            site.wait_for_policy(1)
        for line in upgrade_under_load(sites.all, previous, {CLUSTER_VERSION: WORKING_TREE}):
            tell(f"sites, {line}")
        agree(sites.all, with_documents(policy_of(sites.all, 2)))


def test_sites_of_different_releases_found_and_join_a_cluster(newer: str, tmp_path: Path) -> None:
    with local_sites(tmp_path) as sites:
        for name, code in zip(NAMES, (newer, WORKING_TREE, newer, newer), strict=True):
            add_site(sites, name, code)
        agree(sites.all, policy_of(sites.all))
        assert cluster_versions(sites.all) == {CLUSTER_VERSION}
        first = sites.all[0]
        reason = f"held back by ledger-{NAMES[1]}-0: not updated"
        first.wait(reason, lambda: first.condition("VersionBehind")["message"].endswith(reason))

        first.ok("put", "shared/colour", "blue")
        for version, name, code in ((2, "lima", newer), (3, "oslo", WORKING_TREE)):
            add_site(sites, name, code)
            agree(sites.all, policy_of(sites.all, version))
        for site in sites.all:
            site.settle()
            assert site.ok("get", "shared/colour") == "shared/colour\nblue\n"
            site.ok("put", f"{site.name}/colour", "green")
        assert cluster_versions(sites.all) == {CLUSTER_VERSION}


def test_a_founder_with_the_previous_release_holds_the_version_back(
    previous: str, tmp_path: Path
) -> None:
    with local_sites(tmp_path) as sites:
        outdated = add_site(sites, NAMES[0], previous)
        outdated.gateway = str(free_port())
        for name in NAMES[1:]:
            add_site(sites, name, WORKING_TREE)
        agree(sites.all, policy_of(sites.all))
        assert cluster_versions(sites.all) == {previous_release().cluster_version}

        restart_with([outdated], WORKING_TREE)
        wait_for_version(sites.all, CLUSTER_VERSION)
