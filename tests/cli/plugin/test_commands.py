"""What `kubectl dwcp` asks of Kubernetes, and what it refuses. tests/kube has the real thing."""

import asyncio
import json
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
from click.testing import CliRunner, Result

from dwcp._client import Client
from dwcp_cli.examples import walk
from dwcp_cli.plugin.group import COMMANDS, EXAMPLES, plugin
from dwcp_cli.plugin.logs import LINE_BYTES_MAX
from dwcp_maintenance.audit.archiver import Archiver
from dwcp_maintenance.audit.location import Location
from dwcp_operator.kube.objects.secrets import CLIENT_KEY, GENESIS, encoded
from dwcp_operator.resource import cluster as resource
from support.backups.history import History
from support.cli import fake_kubectl
from support.pages import COMMAND_S_MAX
from support.wait import until_sync

pytestmark = pytest.mark.slow

MEMBERS = ["demo-0", "demo-1", "demo-2", "demo-3"]
AVAILABLE = {"type": "Available", "status": "True", "reason": "RequestsSucceed", "message": ""}


def demo(annotations: dict[str, str] | None = None, spec: object = None, **status: object) -> Any:
    metadata = {"name": "demo", "namespace": "shop", "generation": 1, "resourceVersion": "7"}
    conditions = [{"type": "Progressing", "status": "False", "reason": "Settled", "message": ""}]
    known = {"observedGeneration": 1, "membership": {"epoch": 1, "names": MEMBERS}}
    return {
        "apiVersion": "dwcp.dev/v1alpha1",
        "metadata": metadata | {"annotations": annotations or {}},
        "spec": spec or {},
        "status": known | {"conditions": conditions} | status,
    }


class Kubernetes:
    """The answers of the fake kubectl, and what it was asked."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self.answers: dict[str, list[tuple[int, object]]] = {"get": [(0, demo())]}

    def save(self) -> None:
        self._file.write_text(json.dumps(self.answers))

    def run(self, line: str) -> Result:
        self.save()
        return CliRunner().invoke(plugin, shlex.split(line), catch_exceptions=False)

    def asked(self, method: str) -> list[Any]:
        entries = map(json.loads, self._file.with_suffix(".log").read_text().splitlines())
        return [rest for first, *rest in entries if first == method]


@pytest.fixture
def kubernetes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Kubernetes:
    command = shlex.join([sys.executable, "-IS", fake_kubectl.__file__])
    (tmp_path / "kubectl").write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    (tmp_path / "kubectl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("ANSWERS", str(tmp_path / "answers.json"))
    return Kubernetes(tmp_path / "answers.json")


def test_every_command_has_valid_examples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("config.json").touch()
    context = plugin.make_context("kubectl dwcp", ["status"])
    commands = {}
    for name in COMMANDS:
        commands.update(walk(name, plugin.get_command(context, name)))
    assert commands.keys() == EXAMPLES.keys()
    for name, lines in EXAMPLES.items():
        for line in lines:
            commands[name].make_context(name, line.split()).close()


async def test_an_audit_needs_only_an_auditors_secret(
    kubernetes: Kubernetes, tmp_path: Path
) -> None:
    clients = [{"name": "web"}, {"name": "archiver", "audit": True}, {"name": "ann", "audit": True}]
    archive = tmp_path / "archive"
    async with History(tmp_path) as cluster:
        await cluster.begin()
        await cluster.write(2)
        cluster.client.save(tmp_path / CLIENT_KEY)
        files = {name: (tmp_path / name).read_bytes() for name in (GENESIS, CLIENT_KEY)}
        kubernetes.answers = {
            "get": [(0, demo(spec={"clients": clients}))],
            "GET portforward": [(400, {})],
            "GET demo-client-archiver": [(403, {"message": "cannot get secrets"})],
            "GET demo-client-ann": [(200, {"data": encoded(files)})],
        }
        online = await asyncio.to_thread(kubernetes.run, "audit demo --key k001")
        async with Client.from_directory(tmp_path) as client:
            await Archiver(Location(str(archive), None)).run(client)
    assert online.stdout.splitlines()[1].split()[-3:] == ["put", "k001", "ok"]
    kubernetes.answers["get"] = [(0, demo(spec={"clients": clients[1:], "hibernate": True}))]
    kubernetes.answers["GET demo-client"] = [(403, {"message": "cannot get secrets"})]
    offline = kubernetes.run(f"audit demo '{archive}' --key k001 --offline")
    assert (offline.exit_code, offline.stdout) == (0, online.stdout)
    kubernetes.answers["get"] = [(0, demo(spec={"clients": clients[:1]}))]
    assert "no client of demo may audit" in kubernetes.run("audit demo").stderr


def test_kubectl_gets_the_flags_from_before_and_after_the_command(kubernetes: Kubernetes) -> None:
    kubernetes.answers["PATCH demo"] = [(200, demo())]
    line = "--context c -n first restart demo --no-wait -n shop --kubeconfig k --as ann"
    assert kubernetes.run(line).exit_code == 0
    flags = {"--context=c", "--namespace=shop", "--kubeconfig=k", "--as=ann"}
    assert [set(words[:4]) for words, _ in kubernetes.asked("kubectl")] == [flags, flags]


@pytest.mark.parametrize(
    ("error", "code"),
    [
        ("Error from server (Forbidden): cannot get", 1),
        ("error: the server doesn't have a resource type", 3),
        ("Unable to connect to the server", 4),
    ],
)
def test_errors_of_kubectl_get_our_exit_codes(
    kubernetes: Kubernetes, error: str, code: int
) -> None:
    kubernetes.answers["get"] = [(1, error)]
    result = kubernetes.run("status demo")
    assert (result.exit_code, result.stderr) == (code, f"{error}\n")


@pytest.mark.parametrize(
    ("raw", "line", "message"),
    [
        (demo({resource.PAUSED_ANNOTATION: "true"}), "hibernate on demo", "is paused"),
        (demo(spec={"hibernate": True}), "restart demo --context p", "demo -n shop --context=p`"),
        (demo(), "replace demo demo-9", "demo-9 is not a member"),
        (demo(), "hand-over demo", "no leader"),
        (demo(membership={"names": ["demo-0"]}), "hand-over demo", "no other member"),
        (demo(), "get demo k --client web", "one of default"),
        (demo(), "status a/b", "not a cluster's name"),
    ],
)
def test_a_request_that_cannot_work_changes_nothing(
    kubernetes: Kubernetes, raw: Any, line: str, message: str
) -> None:
    kubernetes.answers["get"] = [(0, raw)]
    result = kubernetes.run(line)  # the fake has no answer to any request
    assert result.exit_code in (1, 2)
    assert message in result.stderr


def test_status_shows_suspicions(kubernetes: Kubernetes) -> None:
    member = {"name": "demo-0", "suspicion": "silent", "ofANewerOperator": 1}
    known = {"mode": "Internet", "epoch": 0, "term": 7, "leader": "demo-2"}
    raw = demo(**known, members=[member], conditions=[AVAILABLE])
    kubernetes.answers["GET demo"] = [(200, raw)]
    result = kubernetes.run("status demo")
    assert result.exit_code == 0, result.output
    assert "shop/demo  mode Internet  epoch 0  term 7  leader demo-2" in result.stdout
    assert "demo-0: suspicion: silent" in result.stdout
    tree = json.loads(kubernetes.run("status demo -o json").stdout)
    assert (tree["cluster"], tree["term"], tree["members"][0]["pid"]) == ("demo", 7, None)


@pytest.mark.parametrize(
    ("line", "code_if_stale"),
    [
        ("status demo", 1),
        ("restart demo --no-wait", 0),
        ("backup demo --claim c --no-wait", 0),
        ("mode demo Internet --timeout 1", 1),
    ],
)
@pytest.mark.parametrize(("last_seen", "is_stale"), [("11:59:30", False), ("11:58:00", True)])
def test_a_status_is_stale_by_the_api_servers_clock(
    kubernetes: Kubernetes, line: str, code_if_stale: int, last_seen: str, is_stale: bool
) -> None:
    raw = demo(lastSeen=f"2020-01-01T{last_seen}Z", mode="Internet", conditions=[AVAILABLE])
    raw["spec"]["mode"] = "Internet"
    raw["status"]["modeReason"] = "Internet: set in the spec"
    kubernetes.answers["get"] = [(0, raw)]
    for request in ("GET demo", "PATCH demo", "POST dwcpbackups"):
        kubernetes.answers[request] = [(200, raw)]
    kubernetes.answers["GET dwcpbackups"] = [(200, {"items": []})]
    result = kubernetes.run(line)
    assert ("has not updated the status" in result.output) == is_stale
    assert result.exit_code == (code_if_stale if is_stale else 0), result.output


def test_replace_keeps_a_request_that_somebody_made_meanwhile(kubernetes: Kubernetes) -> None:
    kubernetes.answers["PATCH demo"] = [(409, {"message": "modified"}), (200, demo())]
    kubernetes.answers["GET demo"] = [
        (200, demo({resource.REMOVE_MEMBERS_ANNOTATION: "gone-1, demo-2"}))
    ]
    assert kubernetes.run("replace demo demo-1 --no-wait").exit_code == 0
    _, (_, patch) = kubernetes.asked("PATCH")
    annotations = {resource.REMOVE_MEMBERS_ANNOTATION: "demo-1,demo-2"}
    assert patch == {"metadata": {"resourceVersion": "7", "annotations": annotations}}


def test_the_status_from_before_a_restart_is_not_success(kubernetes: Kubernetes) -> None:
    old = demo(upgrade={"revision": "a", "stable": {"restart": "earlier"}})
    kubernetes.answers |= {"get": [(0, old)], "PATCH demo": [(200, old)], "GET demo": [(200, old)]}
    result = kubernetes.run("restart demo --timeout 0.1")
    assert result.exit_code == 1
    assert "not complete within 0.1 s" in result.stderr


def test_a_backup_uses_the_storage_and_key_of_the_others(kubernetes: Kubernetes) -> None:
    def backup(name: str, **spec: object) -> object:
        return {"metadata": {"name": name}, "spec": {"cluster": "demo", "claim": "c", **spec}}

    daily = backup("daily", keySecretName="key", schedule="@daily", suspend=True)
    kubernetes.answers["POST dwcpbackups"] = [(201, backup("demo-x"))]
    kubernetes.answers["GET dwcpbackups"] = [(200, {"items": [daily, backup("plain")]})]
    assert "--like: daily, plain" in kubernetes.run("backup demo").stderr
    ignored = [backup("b", cluster="b"), backup("trail", auditClient="archiver")]
    kubernetes.answers["GET dwcpbackups"] = [(200, {"items": [daily, *ignored]})]
    assert kubernetes.run("backup demo --no-wait").exit_code == 0
    ((_, created),) = kubernetes.asked("POST")
    assert created["spec"] == {"cluster": "demo", "claim": "c", "keySecretName": "key"}


def test_logs_are_sorted_and_cannot_control_the_terminal(kubernetes: Kubernetes) -> None:
    pods = {"items": [{"metadata": {"name": name}} for name in MEMBERS[:3]]}
    logs = [(200, "1 a\n3 c\x1b[2J\n"), (400, {"message": "waiting to start"}), (200, "2 b\n")]
    kubernetes.answers |= {"GET pods": [(200, pods)], "GET log": logs}
    result = kubernetes.run("logs demo")
    assert result.stdout == "demo-0 a\ndemo-2 b\ndemo-0 c\\x1b[2J\n"
    assert result.stderr == "warning: no log of demo-1: waiting to start\n"


def test_a_long_line_of_a_log_is_cut(kubernetes: Kubernetes) -> None:
    pods = {"items": [{"metadata": {"name": "demo-0"}}]}
    log = f"1 {'9' * 3 * LINE_BYTES_MAX}\n2 next\n"
    kubernetes.answers |= {"GET pods": [(200, pods)], "GET log": [(200, log)]}
    lines = kubernetes.run("logs demo").stdout.splitlines()
    assert lines == [f"demo-0 {'9' * (LINE_BYTES_MAX - 2)}", "demo-0 next"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_no_signal_leaves_the_proxy_behind(kubernetes: Kubernetes, number: int) -> None:
    kubernetes.answers["GET demo"] = [(200, demo(leader="later"))]
    kubernetes.save()
    start = "import signal, sys; signal.signal(2, signal.default_int_handler); "
    start += "sys.argv[0] = 'kubectl-dwcp'; import dwcp_cli; dwcp_cli.main()"
    command = [sys.executable, "-c", start, "status", "demo", "--watch", "-o", "json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert any("later" in line for line in process.stdout)
        process.send_signal(number)
    _, (words, pid) = kubernetes.asked("kubectl")
    folder = Path(words[1].partition("=")[2]).parent
    until_sync(lambda: not folder.exists(), what="the end of the proxy", timeout_s=COMMAND_S_MAX)
    assert not psutil.pid_exists(pid)
