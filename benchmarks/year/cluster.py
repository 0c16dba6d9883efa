"""The handbook's cluster on this machine, and the problems that the year has found in it."""

import asyncio
import json
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import grpc
import psutil
import yaml

from dwcp import DWCPError
from dwcp_operator.local import ports
from dwcp_operator.local.layout import Layout
from support.cli.local import Local
from support.pages import BLOCK, DOCS
from support.wait import until

QUOTA_BYTES: Final = 16 * 2**20
"""A 320th of the handbook's quota, for about 100 revisions a day."""
MOMENT_S: Final = 5
"""A call may take this long, with all its retries."""
RETRY_S: Final = 0.2
PATIENCE_S: Final = 180
"""After this time, somebody would have to help."""


def manifest() -> dict[str, Any]:
    """The handbook's manifest, with a scaled quota, and the address and clients of our programs."""
    blocks = BLOCK.findall((DOCS / "how-to" / "operations.md").read_text())
    resource = yaml.safe_load(next(text for language, text in blocks if language == "yaml"))
    spec = resource["spec"]
    spec["quota"] = f"{QUOTA_BYTES >> 20}Mi"
    spec["public"] = {"address": "127.0.0.1:7000"}
    _, web = spec["clients"]
    web["admin"] = True  # on a host, a gateway needs this for logins
    spec["clients"] += [
        {"name": "shop", "read": ["shop/"], "write": ["shop/"]},
        {"name": "devices", "read": ["documents/wanted"], "write": ["documents/reported/{device}"]},
    ]
    return resource


class Findings:
    """What was done, how long it took, and what went wrong."""

    def __init__(self) -> None:
        self.day = 0
        self.done: Counter[str] = Counter()
        self.retried: Counter[str] = Counter()
        self.slowest_s: dict[str, float] = defaultdict(float)
        self.problems: list[str] = []
        self.has_key_since_s: dict[str, float] = defaultdict(float)
        """A program cannot work before we have given it its rotated key."""

    def note(self, problem: str) -> None:
        self.problems.append(f"day {self.day}: {problem}")
        print(time.strftime("%T"), "PROBLEM on", self.problems[-1], flush=True)

    def expect(self, is_right: object, problem: str) -> None:
        if not is_right:
            self.note(problem)

    async def call[T](self, caller: str, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call until it succeeds, as a program would. Note if that takes too long."""
        began_s = time.monotonic()
        reason = "no error"
        while True:
            try:
                result = await attempt()
                break
            except (DWCPError, grpc.aio.AioRpcError) as error:
                if time.monotonic() - began_s > PATIENCE_S:
                    raise
                reason = error.details() if isinstance(error, grpc.RpcError) else repr(error)
                self.retried[f"{caller}: {reason[:120]}"] += 1
                await asyncio.sleep(RETRY_S)
        took_s = time.monotonic() - began_s
        self.done[f"calls of {caller}"] += 1
        self.slowest_s[caller] = max(self.slowest_s[caller], took_s)
        waited_s = min(took_s, time.monotonic() - self.has_key_since_s[caller])
        self.expect(waited_s <= MOMENT_S, f"{caller} waited {waited_s:.1f} s: {reason}")
        return result


class Cluster:
    """A local cluster, and the folders around it. Each command is a process of its own."""

    def __init__(self, folder: Path, local: Local, findings: Findings) -> None:
        self.folder = folder
        self.local = local
        self.layout = Layout(local.root)
        self.findings = findings
        self.gateway_port, self.metrics_port = ports.choose(2)
        self.backups = folder / "backups"
        self.archive = folder / "archive"
        self.devices = folder / "devices"
        self.veteran = ""
        """No chore restarts this member. Otherwise restarts could hide a leak of its memory."""

    def start(self) -> None:
        file = self.folder / "cluster.yaml"
        file.write_text(yaml.safe_dump(manifest()))
        options = ["--gateway", str(self.gateway_port), "--metrics", self.metrics_address]
        self.local.ok("up", "-f", str(file), "--detach", *options)
        self.local.settle()
        self.backups.mkdir()
        self.veteran = min(self.members())

    @property
    def metrics_address(self) -> str:
        return f"127.0.0.1:{self.metrics_port}"

    def exported(self, client: str) -> Path:
        """The directory that a program with this client's key has."""
        return self.folder / "clients" / client

    async def dwcp(self, command: str, *arguments: str | Path, data: Path | None = None) -> str:
        """Run a command, and return its output. A failure or a warning is a problem."""
        words = [*self.local.command, *command.split(), *arguments]
        words.append(f"--data={data or self.local.root}")
        # uvloop's own subprocesses run gRPC's handlers for a fork, which sometimes crash.
        result = await asyncio.to_thread(
            subprocess.run,
            words,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            start_new_session=True,  # so that it does not take the programs' share of the cores
        )
        assert result.returncode == 0, f"dwcp {command} failed: {result}"
        # A restore always says which settings it cannot bring back.
        has_warned = "warning" in result.stderr.lower() and command != "backup restore"
        self.findings.expect(not has_warned, f"dwcp {command}: {result.stderr}")
        return result.stdout

    def status(self) -> dict[str, Any]:
        """The status that the supervisor wrote last."""
        return json.loads(self.layout.status.read_bytes())

    def members(self) -> dict[str, dict[str, Any]]:
        return {member["name"]: member for member in self.status()["members"]}

    def process(self, member: str) -> psutil.Process:
        return psutil.Process(self.members()[member]["pid"])

    def is_healthy(self) -> bool:
        status = self.status()
        are_ready = all(
            member["ready"] and member["pid"] and psutil.pid_exists(member["pid"])
            for member in status["members"]
        )
        return are_ready and status["summary"] == "Healthy" and not status["learners"]

    async def until(self, condition: Callable[[], object], what: str) -> None:
        """Wait for something that must happen without a command."""
        await until(
            condition,
            what=lambda: f"{what}. The status says: {self.status()['summary']}",
            timeout_s=PATIENCE_S,
            interval_s=0.1,
        )
