"""Keeps a local cluster's gateway running. The gateway serves etcd's API and the web console.

The supervisor calls `LocalGateway.ensure_running` after each round of its loop. Each call does one
thing, depending on the gateway's state:

    no process                     take over an earlier supervisor's gateway, or start a new one
    the process has exited         record the exit; a later call restarts it after a backoff
    port or settings have changed  ask it to stop
    it runs another version        ask it to stop, once the members have been upgraded
    it answers for the first time  print its address

CLI commands choose the port with `request_port`, which writes it to a file for the supervisor.

The gateway signs requests with one client's key, so its callers get that client's rights.
"""

import os
import socket
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Final

import msgspec
import psutil

from dwcp.errors import BadCluster
from dwcp_gateway.auth.other_users import EXPOSE
from dwcp_operator.local import ports
from dwcp_operator.local.layout import Layout, open_layout, read_process
from dwcp_operator.local.processes import (
    MemberProcess,
    file_of,
    find_supervisor,
    last_lines,
    terminate,
)
from dwcp_operator.plan.backoff import restart_delay_ms
from dwcp_operator.resource.cluster import ClusterSpec, DWCPCluster
from dwcp_operator.resource.pods import tracing_variables
from dwcp_operator.resource.rules import duration_ms
from dwcp_protocol.messages.rights import ClientRights, exceeds
from dwcp_protocol.messages.sites import rights_in
from dwcp_runtime.files.atomic import replace_file
from dwcp_runtime.files.client_directory import CLIENT_KEY_FILE, read_directory
from dwcp_runtime.files.paths import exists

NAME: Final = "gateway"


@dataclass(frozen=True, slots=True)
class GatewaySettings:
    """The gateway's settings from the manifest. `key_file` is relative to the data directory."""

    key_file: str
    rights: ClientRights
    options: tuple[str, ...]
    variables: Mapping[str, str]

    @property
    def revision(self) -> str:
        """A string that identifies these settings, so that changes can be detected."""
        return " ".join([*self.options, *self.variables.values()])


def gateway_client(spec: ClusterSpec) -> str:
    """Return the name of the client whose key the gateway uses."""
    if spec.gateway is not None and spec.gateway.client is not None:
        return spec.gateway.client
    return spec.client_names[0]


def gateway_settings(layout: Layout, cluster: DWCPCluster) -> GatewaySettings:
    """Derive the gateway's settings from a manifest."""
    spec = cluster.spec
    client = gateway_client(spec)
    number = spec.client_names.index(client)
    key_file = layout.client_key(number, client).relative_to(layout.root)
    options = [f"--key-file={key_file}"]
    if spec.gateway is not None and (interval := spec.gateway.watch_progress_notify_interval):
        options.append(f"--progress-notify-ms={duration_ms(interval)}")
    variables = tracing_variables(spec.tracing, f"{cluster.metadata.name}-gateway")
    return GatewaySettings(str(key_file), spec.clients[number].rights, tuple(options), variables)


def gateway_key_file(directory: Path) -> str:
    """Return the gateway's key file, relative to `directory`.

    The directory holds either a whole cluster or just one client's files. Raises LocalError.
    """
    if not exists(Layout(directory).cluster_file):
        return CLIENT_KEY_FILE
    layout, _, cluster = open_layout(directory)
    return gateway_settings(layout, cluster).key_file


class LocalGateway:
    """Keeps a gateway running on the requested port. `emit` is called with a line per event."""

    def __init__(self, layout: Layout, emit: Callable[[str], None]) -> None:
        self._layout = layout
        self._port: int | None = None
        self._emit = emit
        self._process: MemberProcess | None = None
        self._attempts = 0
        self._stopped_at = 0.0
        self._answers = False
        self._is_waiting = False
        self._requested_ns = 0
        self.problem = ""
        """If the gateway is down unexpectedly, a message that says why and what to do."""

    def ensure_running(self, settings: GatewaySettings | None, *, may_upgrade: bool) -> None:
        """Start the gateway if needed, and report when it answers. Call this repeatedly.

        If the settings have changed, the gateway is restarted. A key rotation needs no restart,
        because the gateway reloads its key. `settings` is None until the manifest has been read,
        and no gateway starts before then.
        """
        self._follow_request()
        if settings is None or self._port is None or not exists(self._layout.genesis):
            return
        revision = f"{self._port} {settings.revision}"
        if self._process is None:
            self._start(self._port, settings, revision)
        elif not self._process.running():
            self._note_stop(self._process.exit_code)
        elif self._process.revision != revision or (may_upgrade and self._process.is_outdated):
            self._attempts = 0
            terminate(self._process.process)
        elif not self._answers and answers(self._port):
            self._answers = True
            self.problem = ""
            self._emit(f"etcd's clients can use http://{ports.LOOPBACK}:{self._port}")
            self._emit(f"Console: http://{ports.LOOPBACK}:{self._port}/console/")

    def _may_start(self, settings: GatewaySettings) -> bool:
        """True if the gateway's key is valid and has no more rights than the manifest grants."""
        try:
            files = read_directory(self._layout.root, settings.key_file)
        except BadCluster:  # the status reports missing files
            return False
        newest = files.records[-1] if files.records else files.genesis
        rights = rights_in(newest.record).get(files.key.public_key)
        return rights is not None and not exceeds(rights, settings.rights)

    def _follow_request(self) -> None:
        """Read the requested port whenever its file has been written.

        We check the file's modification time, not its content. So if the port was in use, the user
        can make us retry by requesting the same port again.
        """
        try:
            written_ns = self._layout.gateway_port.stat().st_mtime_ns
            if written_ns == self._requested_ns:
                return
            self._port = requested_port(self._layout)
        except OSError, ValueError:
            return
        self._requested_ns = written_ns
        self.problem = ""
        if self._port is None:
            self.stop()
            self._process = None
            self._answers = False

    def stop(self) -> None:
        """Ask the gateway to stop, even if an earlier supervisor has started it."""
        if self._process is not None:
            terminate(self._process.process)
        elif (orphan := find_gateway(self._layout)) is not None:
            terminate(orphan)
        self._layout.gateway_file.unlink(missing_ok=True)

    def _start(self, port: int, settings: GatewaySettings, revision: str) -> None:
        orphan = find_gateway(self._layout)
        if orphan is not None:
            self._process = MemberProcess(orphan, None)
            return
        was_waiting = self._is_waiting
        self._is_waiting = not self._may_start(settings)
        if self._is_waiting:
            if not was_waiting:
                self._emit("the gateway waits until its client's key and rights are in force")
            return
        delay_ms = restart_delay_ms(self._attempts, 1) or 0
        if time.monotonic() - self._stopped_at < delay_ms / 1000:
            return
        if not ports.is_free(port):
            self.problem = f"{port_in_use(self._layout, port)}, or `--gateway off`"
            self._port = None  # do not try again until the user requests a port
            self._emit(self.problem)
            return
        host = ports.LOOPBACK
        if os.environ.get(EXPOSE) == "1":  # containers need this
            host = "0.0.0.0"  # noqa: S104
            self._emit(f"Warning: {EXPOSE} is set: anyone who reaches port {port} can use it")
        command = [
            *(sys.executable, "-P", "-m", "dwcp_operator.local.gateway_process"),
            *("--data", str(self._layout.root), "--listen", f"{host}:{port}"),
            *settings.options,
        ]
        log = self._layout.log(NAME)
        self._process = MemberProcess.start(
            command, log, revision=revision, variables=settings.variables
        )
        file = file_of(self._process.process, self._layout)
        replace_file(self._layout.gateway_file, msgspec.json.encode(file))

    def _note_stop(self, code: int | None) -> None:
        self._process = None
        self._answers = False
        self._attempts += 1
        self._stopped_at = time.monotonic()
        self._emit("the gateway stopped and is started again")
        if code not in (0, None):
            self.problem = f"the gateway is down (exit code {code}): see {self._layout.log(NAME)}"
            self._emit(f"Warning: {self.problem}")
            for line in last_lines(self._layout.log(NAME), 3):
                self._emit(f"gateway said: {line[:400]}")


def find_gateway(layout: Layout) -> psutil.Process | None:
    """Find this cluster's gateway process, even if another supervisor started it."""
    return find_supervisor(read_process(layout.gateway_file))


def find_stale_gateway(layout: Layout) -> psutil.Process | None:
    """Return the gateway's process if its settings differ from the stored manifest."""
    gateway = find_gateway(layout)
    if gateway is None:
        return None
    wanted = gateway_settings(layout, open_layout(layout.root).manifest)
    is_current = MemberProcess(gateway, None).revision.endswith(f" {wanted.revision}")
    return None if is_current else gateway


def port_of(gateway: psutil.Process) -> int:
    """Return a gateway's port. Raises psutil.Error or KeyError if the process has exited."""
    options = dict(pairwise(gateway.cmdline()))
    _, _, port = options["--listen"].rpartition(":")
    return int(port)


def running_port(layout: Layout) -> int | None:
    """Return the port of this cluster's gateway, or None if no gateway is running."""
    gateway = find_gateway(layout)
    with suppress(psutil.Error, KeyError):
        return None if gateway is None else port_of(gateway)
    return None


def request_port(layout: Layout, port: int | None) -> None:
    """Tell the current or next supervisor which port to use. None turns the gateway off."""
    replace_file(layout.gateway_port, str(port or "off").encode())


def requested_port(layout: Layout) -> int | None:
    """Return the port last set by `request_port`. Raises OSError or ValueError if none was set."""
    text = layout.gateway_port.read_text()
    return None if text == "off" else int(text)


def port_in_use(layout: Layout, port: int) -> str:
    """Say that another program uses the port, and suggest a free one."""
    # Skip port + 1. If the other program is etcd, it uses that port for its peers.
    nearby = range(port + 2, min(port + 100, 65_536))
    free = next(filter(ports.is_free, nearby), None)
    if free is None:
        (free,) = ports.choose(1)
    return (
        f"port {port} is in use, so the gateway for etcd's clients and the console cannot listen "
        f"there: use another port with `dwcp up --gateway {free} {layout.flag}`"
    )


def answers(port: int, host: str = ports.LOOPBACK) -> bool:
    """True when something listens on this port."""
    try:
        with socket.create_connection((host, port), timeout=1):
            return True
    except OSError:
        return False
