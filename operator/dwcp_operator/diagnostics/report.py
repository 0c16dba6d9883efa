"""Collects logs and versions in one archive for a bug report, without secrets."""

from __future__ import annotations

import heapq
import io
import json
import platform
import re
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib.metadata import distributions
from pathlib import Path
from typing import Final

COMMAND_S_MAX: Final = 60
LOG_BYTES_MAX: Final = 20 * 1024 * 1024
"""The size limit for each member's log. The end is kept."""
SECRET: Final = re.compile(
    r"(?i)([\"']?[\w.-]*(?:passw|secret|token|private.?key)[\w.-]*[\"']?\s*[:=]\s*)"
    r"(\"[^\"]*\"|'[^']*'|[^\s,}]+)"
)
"""A field whose name says that its value is a secret."""
SECRET_VARIABLE: Final = re.compile(
    r"(?i)(name\"?: ?\"?[\w.-]*(?:passw|secret|token|key)[\w.-]*\"?,?(\s*)\"?value\"?: ?)"
    r"(\"(?:\\.|[^\"\\])*\"|.*(?:\2 +.*)*)"
)
"""The same as a Pod's environment variable, in YAML or JSON. A value may have several lines."""
DESCRIBED_VARIABLE: Final = re.compile(r"(?m)^( +\w*(?:PASSW|SECRET|TOKEN|KEY)\w*: +).+")
"""The same in the output of `kubectl describe`."""
ABOUT: Final = """\
Made by `dwcp report` for a bug report. It holds no keys, tokens or passwords, and none of your
data, but names of hosts, clients and members. Look through the files before you send them.

"""


def local_files(data: Path) -> Iterator[tuple[str, str]]:
    """The name and text of each file about a local cluster."""
    yield "manifest.yaml", (data / "manifest.yaml").read_text()
    yield "events.txt", (data / "supervisor.log").read_text()
    logs = {path.stem: _end_of(path) for path in sorted((data / "logs").glob("*.log"))}
    yield "members.log", merge_logs(logs)


def kubernetes_files(
    cluster: str, namespace: str, kubectl: Sequence[str]
) -> Iterator[tuple[str, str]]:
    """The name and text of each file about a cluster on Kubernetes. `kubectl` may have flags."""
    run = partial(output_of, *kubectl, f"--namespace={namespace}")
    ours = f"--selector=dwcp.dev/cluster={cluster}"
    yield "resource.yaml", run("get", "dwcpcluster", cluster, "--output=yaml")
    yield "events.txt", run("get", "events", "--sort-by=.metadata.creationTimestamp")
    yield "objects.txt", run("get", "persistentvolumeclaims,services", ours, "--output=wide")
    yield "pods.txt", run("describe", "pods", ours)
    pods = re.findall(r"(?m)^pod/(\S+)$", run("get", "pods", ours, "--output=name"))
    limit = f"--limit-bytes={LOG_BYTES_MAX}"
    logs = {pod: run("logs", "--all-containers", limit, pod) for pod in pods}
    yield "members.log", merge_logs(logs)
    yield "kubernetes.txt", run("version")


def output_of(*command: str) -> str:
    """A command's output. A failure goes into the report instead of aborting it."""
    try:
        done = subprocess.run(  # noqa: S603 - no shell
            command, capture_output=True, text=True, timeout=COMMAND_S_MAX, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"{error}\n"
    return done.stdout + done.stderr


def _end_of(path: Path) -> str:
    """The last part of a log, from the beginning of a line."""
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - LOG_BYTES_MAX))
        data = file.read()
    text = data.decode(errors="replace")
    return text.partition("\n")[2] if len(data) == LOG_BYTES_MAX else text


def merge_logs(logs: Mapping[str, str]) -> str:
    """The lines of all logs in the order of their times, each after its member's name."""

    def entries(name: str, text: str) -> Iterator[tuple[str, str]]:
        stamp = ""
        for line in text.splitlines():
            with suppress(ValueError, KeyError, TypeError):  # a traceback has no time of its own
                stamp = json.loads(line)["ts"]
            yield stamp, f"{name} {line}\n"

    every = [entries(name, text) for name, text in logs.items()]
    return "".join(line for _, line in heapq.merge(*every, key=lambda entry: entry[0]))


def _versions() -> str:
    """Versions of the system and of all installed packages."""
    packages = sorted({f"{package.name} {package.version}" for package in distributions()})
    return "\n".join([platform.platform(), f"Python {sys.version}", *packages]) + "\n"


def write_archive(target: Path, files: Mapping[str, str]) -> int:
    """Write the files and a list of versions, without secrets. Returns the size in bytes."""
    files = {**files, "versions.txt": _versions()}
    clean = files
    for pattern in (SECRET_VARIABLE, DESCRIBED_VARIABLE, SECRET):
        clean = {name: pattern.sub(r"\1(removed)", text) for name, text in clean.items()}
    listed = "".join(f"{name}  {len(text):,} characters\n" for name, text in clean.items())
    with tarfile.open(target, "w:gz") as archive:
        for name, text in {"README.txt": ABOUT + listed, **clean}.items():
            data = text.encode()
            entry = tarfile.TarInfo(f"dwcp-report/{name}")
            entry.size, entry.mtime = len(data), int(time.time())
            archive.addfile(entry, io.BytesIO(data))
    return target.stat().st_size
