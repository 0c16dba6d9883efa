"""Runs a gateway for a local cluster, on etcd's usual port."""

from __future__ import annotations

import socket
import sys
import time
from collections.abc import Callable, Mapping
from typing import Final

import msgspec
import psutil

from dwcp_operator.local import ports
from dwcp_operator.local.files import last_lines
from dwcp_operator.local.layout import Layout, read_process
from dwcp_operator.local.processes import (
    MemberProcess,
    file_of,
    find_supervisor,
    terminate,
)
from dwcp_operator.plan.backoff import restart
from dwcp_runtime.files import replace_file

NAME: Final = "gateway"


class LocalGateway:
    """Keeps a gateway running on a loopback port; None runs none. `emit` gets a line per event."""

    def __init__(self, layout: Layout, port: int | None, emit: Callable[[str], None]) -> None:
        self._layout = layout
        self._port = port
        self._emit = emit
        self._process: MemberProcess | None = None
        self._attempts = 0
        self._stopped_at = 0.0
        self._answers = False

    def ensure_running(self, variables: Mapping[str, str]) -> None:
        """Start the gateway if needed, and report when it answers. Call this repeatedly.

        A gateway that runs with other environment `variables` is restarted.
        """
        if self._port is None or not self._layout.genesis.exists():
            return
        revision = " ".join(variables.values())
        if self._process is None:
            self._start(self._port, variables, revision)
        elif not self._process.running():
            self._note_stop(self._process.exit_code)
        elif self._process.revision != revision:
            self._attempts = 0
            terminate(self._process.process)
        elif not self._answers and answers(self._port):
            self._answers = True
            self._emit(f"etcd's clients can use http://{ports.LOOPBACK}:{self._port}")
            self._emit(f"Console: http://{ports.LOOPBACK}:{self._port}/console/")

    def stop(self) -> None:
        """Ask it to stop, if it runs."""
        if self._process is not None:
            terminate(self._process.process)
        self._layout.gateway_file.unlink(missing_ok=True)

    def _start(self, port: int, variables: Mapping[str, str], revision: str) -> None:
        left = find_gateway(self._layout)
        if left is not None:
            self._process = MemberProcess(left, None)
            return
        if time.monotonic() - self._stopped_at < (restart(self._attempts, 1).delay_ms or 0) / 1000:
            return
        if not ports.is_free(port):
            self._emit(
                f"port {port} is in use, so no gateway for etcd's clients was started: choose "
                "another port with `dwcp up --gateway PORT`"
            )
            self._port = None
            return
        command = [
            *(sys.executable, "-P", "-m", "dwcp_operator.local.gateway_process"),
            *("--data", str(self._layout.root), "--listen", f"{ports.LOOPBACK}:{port}"),
        ]
        log = self._layout.log(NAME)
        self._process = MemberProcess.start(command, log, revision=revision, variables=variables)
        file = file_of(self._process.process)
        replace_file(self._layout.gateway_file, msgspec.json.encode(file))

    def _note_stop(self, code: int | None) -> None:
        self._process, self._answers = None, False
        self._attempts += 1
        self._stopped_at = time.monotonic()
        self._emit(f"the gateway stopped (exit code {code}) and is started again")
        for line in last_lines(self._layout.log(NAME), 3):
            self._emit(f"gateway said: {line[:400]}")


def find_gateway(layout: Layout) -> psutil.Process | None:
    """The gateway of this cluster, whoever started it."""
    return find_supervisor(read_process(layout.gateway_file))


def answers(port: int) -> bool:
    """True when something listens on this loopback port."""
    try:
        with socket.create_connection((ports.LOOPBACK, port), timeout=1):
            return True
    except OSError:
        return False
