"""The supervisor: the process that keeps a local cluster running, without Kubernetes.

It runs the same reconcile loop as the Kubernetes operator. Each round compares the members with the
manifest, acts on the differences, and writes the status. Between rounds, the supervisor rotates the
logs and looks after the gateway, which serves etcd's API. A round that fails is repeated after a
pause, and the members keep running.
"""

import asyncio
import signal
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import aiohttp
import msgspec
import psutil

from dwcp_operator.cluster.metrics import OperatorMetrics
from dwcp_operator.cluster.reconciler import IDLE_S, Reconciler
from dwcp_operator.local.gateway import LocalGateway
from dwcp_operator.local.layout import Layout, open_layout
from dwcp_operator.local.member_processes import STOP_S_MAX, MemberProcesses
from dwcp_operator.local.metrics_server import MetricsServer
from dwcp_operator.local.platform import LocalPlatform
from dwcp_operator.local.processes import file_of, rotate
from dwcp_operator.local.status_file import forget_health
from dwcp_operator.plan.backoff import AFTER_ERROR
from dwcp_operator.resource.cluster import ClusterStatus
from dwcp_runtime.files.atomic import replace_file
from dwcp_runtime.files.directory_watch import DirectoryWatch
from dwcp_runtime.net.http import open_session
from dwcp_runtime.server.garbage_collection import releasing_memory
from dwcp_runtime.server.waiting import wait_at_most
from dwcp_runtime.tasks import beside

LOG_BYTES_MAX: Final = 8 * 1024 * 1024
BUSY_POLL_S: Final = 0.1
IDLE_POLL_S: Final = 0.5
CHECK_S: Final = 10.0
WRITE_S: Final = 1.0
"""How often the status is written if only the members' log positions have changed."""


class Supervisor:
    """One cluster's supervisor. Calling `stop` makes `run` shut down the members and return.

    `emit` is called with a line for each event. `on_status` is called after each round.

    The members are shut down only by a call to `stop`. If the supervisor crashes or is killed, the
    members keep running, and the next supervisor takes them over. If the cluster's directory is
    deleted, each process exits by itself.
    """

    def __init__(
        self,
        layout: Layout,
        *,
        emit: Callable[[str], None],
        on_status: Callable[[ClusterStatus], None] = lambda _: None,
    ) -> None:
        self._layout = layout
        self._emit = emit
        self._on_status = on_status
        self._failed_rounds = 0
        self._ours = file_of(psutil.Process(), layout)
        self._watch = DirectoryWatch(layout.lock, emit, exit_code=1)
        self._gateway = LocalGateway(layout, emit)
        self._metrics = OperatorMetrics()
        self._metrics_server = MetricsServer(layout, self._metrics, emit)
        self._processes = MemberProcesses(layout, emit)
        # The previous run's status may say "ready". Reset that before `LocalPlatform` loads it.
        forget_health(layout, open_layout(layout.root).file)
        self._platform = LocalPlatform(layout, self._processes, emit)
        self._stop = asyncio.Event()

    def stop(self) -> None:
        """Ask `run` to stop the members and return."""
        self._stop.set()

    async def run(self) -> None:
        """Supervise until `stop` is called, or until SIGTERM, SIGINT or SIGHUP."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            loop.add_signal_handler(number, self.stop)
        with self._watch, releasing_memory():
            await self._supervise()

    async def _supervise(self) -> None:
        file = open_layout(self._layout.root).file
        replace_file(self._layout.supervisor_file, msgspec.json.encode(self._ours))
        try:
            async with beside(self._processes.kill_hung_members()):
                self._processes.adopt(file.members)
                while not self._stop.is_set():
                    try:
                        async with open_session() as http:
                            await self._reconcile(http)
                    except Exception as error:  # noqa: BLE001
                        # Do not crash. In a container, the supervisor's exit would also kill the
                        # members.
                        await self._after_failure(error)
                await self._stop_members()
        finally:
            await self._metrics_server.close()
            self._layout.supervisor_file.unlink(missing_ok=True)

    async def _after_failure(self, error: Exception) -> None:
        """Report a failed round, and back off. The next round starts with a new reconciler."""
        if self._failed_rounds == 0:  # one traceback is enough for a series of failures
            for line in traceback.format_exc().splitlines():
                self._emit(line)
        self._emit(
            f"Warning: a round failed and is repeated; the members keep running: {error!r:.300}"
        )
        self._show_problem(f"{error!r:.300}")
        await self._pause(AFTER_ERROR.wait_s(self._failed_rounds))
        self._failed_rounds += 1

    def _show_problem(self, problem: str) -> None:
        """Store the problem in supervisor.json, where commands can read it. "" means no problem."""
        ours = msgspec.structs.replace(self._ours, problem=problem)
        if ours != self._ours:
            with suppress(OSError):  # the next round tries again
                replace_file(self._layout.supervisor_file, msgspec.json.encode(ours))
                self._ours = ours

    async def _reconcile(self, http: aiohttp.ClientSession) -> None:
        reconciler = Reconciler(
            self._platform, http, self._metrics, progress_s=WRITE_S, check_s=CHECK_S
        )
        try:
            while not self._stop.is_set():
                await self._metrics_server.follow_request()
                if self._platform.has_changed():
                    reconciler.touch()
                delay_s = await reconciler.round()
                self._watch.exit_if_gone()
                self._platform.confirm_status()
                self._platform.note_ready()
                for log in (self._layout.supervisor_log, *self._layout.root.glob("logs/*.log")):
                    rotate(log, size_max=LOG_BYTES_MAX)
                # Old members may not understand a new gateway's requests, so it goes last.
                may_upgrade = not self._processes.has_outdated()
                self._gateway.ensure_running(
                    self._platform.gateway_settings, may_upgrade=may_upgrade
                )
                self._platform.gateway_problem = self._gateway.problem
                self._metrics_server.has_gateway_failed = bool(self._gateway.problem)
                if (status := self._platform.status) is not None:
                    self._on_status(status)
                self._failed_rounds = 0
                self._show_problem(self._platform.problem)
                busy = delay_s is not None and delay_s < IDLE_S
                await self._pause(BUSY_POLL_S if busy else IDLE_POLL_S)
                # If nothing has changed and no member has stopped, wait longer. A round is costly,
                # because every member must sign a status report.
                if not (busy or self._platform.has_changed() or self._processes.has_stopped()):
                    await self._pause(IDLE_S - IDLE_POLL_S)
            await reconciler.store_last_position()
        finally:
            await reconciler.close()

    async def _pause(self, seconds: float) -> None:
        await wait_at_most(seconds, self._stop.wait())
        self._watch.exit_if_gone()

    async def _stop_members(self) -> None:
        """Ask all members to stop; those that take too long are killed."""
        self._gateway.stop()
        until = time.monotonic() + STOP_S_MAX + 1.0
        # We have to poll. Members from an earlier supervisor are not our child processes, so `wait`
        # does not work for them.
        left = self._processes.stop_all()
        while left and time.monotonic() < until:
            await asyncio.sleep(0.05)
            left = self._processes.stop_all()
        self._emit(f"still running: {', '.join(left)}" if left else "all members stopped")
