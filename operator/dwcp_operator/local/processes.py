"""Finds, starts and stops the processes of a local cluster, and reads and rotates their logs.

The supervisor starts the members and the gateway. These processes can outlive the supervisor, so
commands and later supervisors must be able to find them. A stored process id is not enough, because
the system reuses ids.

A member is recognized by its command line, which contains the member's data directory (its volume).
The supervisor and the gateway are recognized by their process id and start time. psutil checks the
start time again before it sends a signal, so we do not signal a new process that has reused an id.
"""

import itertools
import os
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import Final

import psutil

from dwcp_operator.local.environment import server_environment
from dwcp_operator.local.layout import ClusterFile, Layout, MemberPorts, SupervisorFile
from dwcp_runtime.files.atomic import PUBLIC, replace_file
from dwcp_runtime.files.directory_watch import directory_id
from dwcp_runtime.net.addresses import join_address, listen_host
from dwcp_runtime.system import boot_start

VERSION: Final = version("dwcp")
REVISION: Final = "DWCP_REVISION"
"""The environment variable with a process's *revision*, which identifies the process's settings.

A later supervisor reads this variable to learn which settings the process uses.
"""
STARTED_BY: Final = "DWCP_STARTED_BY"
"""The environment variable with the version of DWCP that has started a process."""
REPLICA_MODULE: Final = "dwcp_replica"
SUPERVISOR_MODULE: Final = "dwcp_operator.local"


def member_command(layout: Layout, cluster: ClusterFile, member: MemberPorts) -> list[str]:
    """The command that runs a member, without optional arguments."""
    client, peer = (join_address(listen_host(member.host), port) for port in member.own_ports)
    return [
        *(sys.executable, "-P", "-m", REPLICA_MODULE),
        *("--data", str(layout.volume(member.name))),
        *("--name", member.name),
        *("--cluster", cluster.name),
        *("--namespace", cluster.namespace),
        *("--client-listen", client),
        *("--peer-listen", peer),
    ]


def runs_on(command_line: list[str], volume: Path) -> bool:
    """True when this command line runs a replica on this volume."""
    pairs = list(itertools.pairwise(command_line))
    return ("-m", REPLICA_MODULE) in pairs and any(
        flag == "--data" and _is_same(Path(value), volume) for flag, value in pairs
    )


def _is_same(named: Path, volume: Path) -> bool:
    """True if both paths lead to the same directory, even via symlinks or different letter case."""
    try:
        return named == volume or (named.is_absolute() and named.samefile(volume))
    except OSError:
        return False


def find_members(layout: Layout, names: Iterable[str]) -> dict[str, psutil.Process]:
    """Find the running processes of these members, even if another supervisor started them."""
    volumes = {name: layout.volume(name) for name in names}
    processes: dict[str, psutil.Process] = {}
    for process in psutil.process_iter():
        try:
            command_line = process.cmdline()
        except psutil.Error:
            continue
        for name, volume in volumes.items():
            if runs_on(command_line, volume):
                processes[name] = process
    return processes


def file_of(process: psutil.Process, layout: Layout) -> SupervisorFile:
    """Describe a process so that `find_supervisor` can recognize it later."""
    return SupervisorFile(
        process.pid,
        process.create_time(),
        VERSION,
        boot_start(process.pid),
        directory_id(layout.root),
    )


def find_supervisor(file: SupervisorFile | None) -> psutil.Process | None:
    """Return the process described in `file`, or None if it is no longer running."""
    if file is None:
        return None
    try:
        process = psutil.Process(file.pid)
        if file.boot_start:
            is_same = boot_start(file.pid) == file.boot_start
        else:
            is_same = abs(process.create_time() - file.started) < 0.01
        if is_same and is_alive(process):
            return process
    except psutil.Error:
        return None
    return None


def find_outdated(file: SupervisorFile | None) -> psutil.Process | None:
    """Return the process described in `file` if it runs a different version of DWCP."""
    return None if file is None or file.version == VERSION else find_supervisor(file)


def is_alive(process: psutil.Process) -> bool:
    """True if the process runs. A zombie counts as ended."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


def terminate(process: psutil.Process) -> None:
    """Send SIGTERM to a process, unless it has exited."""
    with suppress(psutil.NoSuchProcess):
        process.terminate()


def kill(process: psutil.Process) -> None:
    """Send SIGKILL to a process, unless it has exited."""
    with suppress(psutil.NoSuchProcess):
        process.kill()


class MemberProcess:
    """A member's process. It is either our own child or was started by an earlier supervisor."""

    def __init__(
        self,
        process: psutil.Process,
        child: subprocess.Popen[bytes] | None,
        revision: str | None = None,
    ) -> None:
        self.process = process
        self.revision = _variable(process, REVISION) if revision is None else revision
        self.is_outdated = child is None and _variable(process, STARTED_BY) != VERSION
        self._child = child
        age_s = _age_s(process) if child is None else 0.0
        self._started_s = time.monotonic() - age_s

    @classmethod
    def start(
        cls,
        command: list[str],
        log: Path,
        *,
        revision: str = "",
        variables: Mapping[str, str] | None = None,
    ) -> MemberProcess:
        """Start a member in a session of its own, so that Ctrl-C reaches the supervisor only."""
        log.parent.mkdir(exist_ok=True)
        environment = server_environment(os.environ, variables or {})
        environment[REVISION] = revision
        environment[STARTED_BY] = VERSION
        with log.open("ab") as out:
            child = subprocess.Popen(  # noqa: S603 - our own interpreter and module
                command,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
                env=environment,
            )
        return cls(psutil.Process(child.pid), child, revision)

    @property
    def pid(self) -> int:
        """The process id."""
        return int(self.process.pid)

    def running(self) -> bool:
        """True until the process has exited."""
        if self._child is not None:
            return self._child.poll() is None
        return is_alive(self.process)

    def age_ms(self) -> int:
        """Milliseconds since the process started, accurate to about a second."""
        return int((time.monotonic() - self._started_s) * 1000)

    @property
    def exit_code(self) -> int | None:
        """The exit code, negative for a signal. None if the process runs or is not our child."""
        return None if self._child is None else self._child.poll()


def _age_s(process: psutil.Process) -> float:
    try:
        # Create a new `psutil.Process`. The existing object has cached its start time, which is
        # wrong if the wall clock has been set since then.
        return max(0.0, time.time() - float(psutil.Process(process.pid).create_time()))
    except psutil.Error:
        return 0.0


def _variable(process: psutil.Process, name: str) -> str:
    try:
        return str(process.environ().get(name, "unknown"))
    except psutil.Error:
        return "unknown"


def rotate(path: Path, *, size_max: int) -> None:
    """If a log exceeds `size_max` bytes, move its content to the file with the suffix `.1`.

    The log is truncated instead of renamed, because the writing process keeps it open. If the disk
    is full, the content is dropped.
    """
    with suppress(OSError):
        if path.stat().st_size <= size_max:
            return
        with path.open("r+b") as log:
            log.seek(max(0, path.stat().st_size - 2 * size_max))
            content = log.read()
            rest = log.read()  # what was written during the long read
            log.truncate(0)
        replace_file(path.with_name(path.name + ".1"), content + rest, mode=PUBLIC, sync=False)


def last_lines(path: Path, count: int) -> list[str]:
    """Return a file's last lines, or an empty list if the file is missing. Reads at most 64 KiB."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - 65_536))
            return file.read().decode("utf-8", "replace").splitlines()[-count:]
    except FileNotFoundError:
        return []
