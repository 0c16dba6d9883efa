"""Programs and libraries written for etcd, unmodified. A replica is killed under each."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from peers.build import ensure
from peers.packages import java_with, node_with, python_with
from replica.harness import Http, Operator, Processes
from replica.ports import free_port
from sandbox.shell import tail

pytestmark = [pytest.mark.programs, pytest.mark.processes, pytest.mark.timeout(600)]

PROGRAMS = Path(__file__).parents[2] / "peers" / "programs"
READY = "ready"
"""What a program says after its first write: then a replica is killed."""
RUN_S = 100


class Endpoint:
    """Four replicas behind a gateway, which programs take for etcd."""

    def __init__(self, directory: Path, processes: Processes) -> None:
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self._processes, self._victim = processes, processes.places[0]
        self._log = directory / "gateway.log"
        asyncio.run(self._bootstrap(directory))
        with self._log.open("wb") as out:
            self.gateway = subprocess.Popen(
                [sys.executable, "-c", "from dwcp_cli import main; main()", "gateway",
                 "--data", directory, "--listen", self.address],
                stdout=out, stderr=out,
            )  # fmt: skip
        deadline = time.monotonic() + RUN_S
        while not self._healthy():
            assert time.monotonic() < deadline, tail(self._log)
            time.sleep(0.1)

    def _healthy(self) -> bool:
        try:
            with urllib.request.urlopen(f"http://{self.address}/health", timeout=5) as answer:
                return bool(answer.status == 200)
        except OSError:
            return False

    async def _bootstrap(self, directory: Path) -> None:
        async with Http() as http:
            genesis = await Operator(http, [self._processes.client]).bootstrap(
                self._processes.places
            )
        (directory / "genesis.msgpack").write_bytes(msgspec.msgpack.encode(genesis))
        self._processes.client.save(directory / "client.key")

    def use(self, *command: str | Path, cwd: Path | None = None, ready: bool = True) -> list[str]:
        """Run a program, and kill a replica under it, once it is ready; what it said."""
        said = []
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=cwd
        ) as process:
            assert process.stdout is not None
            if not ready:
                self._processes.kill(self._victim)
            for line in process.stdout:
                said.append(line.rstrip())
                if said[-1] == READY:
                    self._processes.kill(self._victim)
        self._processes.start(self._victim)
        assert process.returncode == 0, "\n".join(said)
        return said


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Endpoint]:
    directory = tmp_path_factory.mktemp("programs")
    with Processes(directory) as processes:
        processes.start_all()
        found = Endpoint(directory, processes)
        yield found
        found.gateway.terminate()
        assert found.gateway.wait(20) == 0


def checks(said: list[str]) -> int:
    return sum(line.startswith("ok: ") for line in said)


def test_go_clientv3(endpoint: Endpoint) -> None:
    """Sessions, locks, elections and transactional memory under contention."""
    assert checks(endpoint.use(ensure("clientv3") / "clientv3", endpoint.address)) == 6


@pytest.mark.parametrize("library", ["etcd3", "aetcd"])
def test_python(endpoint: Endpoint, library: str) -> None:
    script = PROGRAMS / f"{library}_client.py"
    assert checks(endpoint.use(python_with(library) / "python", script, str(endpoint.port))) == 5


def test_node(endpoint: Endpoint) -> None:
    directory = node_with("etcd3@1.1.2")
    script = PROGRAMS / "etcd3_client.mjs"
    assert checks(endpoint.use("node", script, endpoint.address, cwd=directory)) == 5


def test_java_jetcd(endpoint: Endpoint) -> None:
    command = ("java", "-cp", f"{java_with('jetcd')}/*", PROGRAMS / "Jetcd.java")
    assert checks(endpoint.use(*command, f"http://{endpoint.address}")) == 5


@pytest.mark.parametrize(
    "options",
    [
        "put --total 200", "range k --total 200", "txn-put --total 100",
        "txn-mixed k --total 100", "stm --total 50", "lease-keepalive --total 100",
        "watch --streams 2 --watch-per-stream 10 --watched-key-total 10 --put-total 50",
        "watch-latency --put-total 50 --put-rate 50",
    ],
    ids=lambda options: str(options).split()[0],
)  # fmt: skip
def test_etcds_benchmark(endpoint: Endpoint, options: str) -> None:
    program = ensure("etcd") / "benchmark"
    common = ("--endpoints", endpoint.address, "--clients", "4", "--conns", "2")
    said = "\n".join(endpoint.use(program, *common, *options.split(), ready=False))
    assert "Error distribution" not in said, said
    assert "Requests/sec" in said


REFUSED = "Unimplemented"
COMMANDS = [
    ("put a 1", "OK"), ("get a", "a\n1"), ("del a", "1"), ("txn", "SUCCESS"),
    ("lease grant 600 ", "granted"), ("lease timetolive LEASE", "granted with TTL(600s)"),
    ("lease keep-alive LEASE --once", "keepalived"), ("lease list", "leases"),
    ("lease revoke LEASE", "revoked"), ("lock name echo held", "held"),
    ("endpoint health", "is healthy"), ("endpoint status -w table", "IS LEADER"),
    ("endpoint hashkv", ", "), ("member list -w table", "started"), ("alarm list", ""),
    ("alarm disarm", ""), ("defrag", "Finished defragmenting"),
    ("compaction REVISION", "compacted"),
    ("snapshot save FILE", "Snapshot saved"), ("version", "etcdctl version"),
    ("completion bash", "etcdctl"), ("help", "COMMANDS"),
    ("member add new --peer-urls=http://127.0.0.1:1", REFUSED), ("member remove 1", REFUSED),
    ("member update 1 --peer-urls=http://127.0.0.1:1", REFUSED), ("member promote 1", REFUSED),
    ("move-leader 1", REFUSED), ("downgrade validate 3.5", REFUSED),
    ("downgrade enable 3.5", REFUSED), ("downgrade cancel", REFUSED),
    ("user add root:secret", "created"), ("user add ann:secret", "created"),
    ("user list", "ann\nroot"), ("role add web", "created"),
    ("role grant-permission web read w", "updated"), ("role get web", "KV Read"),
    ("role revoke-permission web w", "revoked"), ("role list", "web"),
    ("user grant-role ann web", "granted"), ("user get ann", "Roles: web"),
    ("user revoke-role ann web", "revoked"), ("user passwd ann --interactive=false", "updated"),
    ("role delete web", "deleted"), ("user delete ann", "deleted"), ("auth enable", "Enabled"),
    ("--user root:secret auth status", "Status: true"),
    ("--user root:secret auth disable", "Disabled"),
]  # fmt: skip
"""etcdctl's commands in an order that works, and what each answers."""
ENDLESS = {
    "watch": ("watch a --rev REVISION", "PUT"),
    "elect": ("elect post value", "value"),
    "make-mirror": ("make-mirror ADDRESS --prefix src/ --dest-prefix copy/", ""),
}
"""Commands that run until they are stopped, and what they say first."""
TAKES_LONG = {"check perf", "check datascale"}
"""They measure for a minute."""


def test_every_command_of_etcdctl(endpoint: Endpoint, tmp_path: Path) -> None:
    """With the default endpoint, as etcdctl reads it from its environment."""
    program = ensure("etcd") / "etcdctl"
    environment = {**os.environ, "ETCDCTL_ENDPOINTS": endpoint.address}
    known = {"LEASE": "", "FILE": str(tmp_path / "keys.db"), "ADDRESS": endpoint.address}
    inputs = {"txn": 'version("a") = "0"\n\nput b 1\n\nput b 2\n\n', "user": "secret\n"}

    def words(line: str) -> list[str]:
        return [program.as_posix(), *(known.get(word, word) for word in line.split())]

    def written() -> str:
        """The revision of a new write."""
        put = subprocess.run(
            words("put a 1 -w json"), env=environment, capture_output=True, check=True
        )
        return str(json.loads(put.stdout)["header"]["revision"])

    known["REVISION"] = written()
    for line, wanted in COMMANDS:
        done = subprocess.run(
            words(line), input=inputs.get(line.split()[0], ""), env=environment, text=True,
            capture_output=True, timeout=RUN_S, check=False,
        )  # fmt: skip
        said = done.stdout + done.stderr
        assert wanted in said, (line, said)
        assert (done.returncode != 0) == (wanted == REFUSED), (line, said)
        if line.startswith("lease grant"):
            known["LEASE"] = said.split()[1]
    known["REVISION"] = written()
    for line, wanted in ENDLESS.values():
        with subprocess.Popen(
            words(line), env=environment, stdout=subprocess.PIPE, text=True
        ) as process:
            assert process.stdout is not None
            while wanted and wanted not in process.stdout.readline():
                pass
            process.terminate()
    listed = subprocess.run([program, "help"], capture_output=True, text=True, check=True).stdout
    commands = re.findall(r"^  ([a-z -]+?)\t", listed.split("OPTIONS")[0], re.MULTILINE)
    tried = {" ".join(words) for line, _ in COMMANDS for words in prefixes(line)}
    assert set(commands) <= tried | ENDLESS.keys() | TAKES_LONG


def prefixes(line: str) -> list[list[str]]:
    words = line.replace("--user root:secret ", "").split()
    return [words[:1], words[:2]]
