"""Tracks the processes of a local cluster's members, as a kubelet tracks containers.

The reconcile loop decides when a member starts or stops. This module starts and stops the process.
It also tells the loop whether the process is running, why it exited, and how often it has failed in
a row. plan/backoff.py uses the number of failures to compute the delay before the next start.

A member that hangs is killed, as by a liveness probe. The loop then starts it again.
"""

import asyncio
import signal
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

import aiohttp

from dwcp_operator.local import ports
from dwcp_operator.local.layout import Layout, MemberPorts
from dwcp_operator.local.processes import MemberProcess, find_members, kill, last_lines, terminate
from dwcp_operator.plan.backoff import (
    EXIT_DO_NOT_RESTART,
    EXIT_FAULT,
    EXIT_MACHINE,
    EXIT_STUCK,
    disk_cause,
    last_words,
    machine_cause,
    stuck_cause,
)
from dwcp_operator.plan.observation import Cause, CauseReason
from dwcp_runtime.logs.json_log import readable
from dwcp_runtime.net.addresses import inside_url
from dwcp_runtime.net.http import open_session
from dwcp_runtime.server.probe_settings import (
    LIVENESS_FAILURES_MAX,
    LIVENESS_PERIOD_S,
    LIVENESS_TIMEOUT_S,
)

STEADY_S: Final = 30.0
"""A member's restart backoff is reset after it has been ready for this long."""
STOP_S_MAX: Final = 7.0
"""How long a member may take to stop before it is killed."""
_HUNG: Final = Cause(CauseReason.HUNG, "it has not answered for a minute, and is restarted")


@dataclass(slots=True)
class Run:
    """The state of one member's process. Times are in seconds of time.monotonic()."""

    process: MemberProcess | None = None
    url: str = ""
    attempts: int = 0
    """How often the member has failed in a row. A requested stop does not count."""
    last_exit: int | None = None
    stopped_at: float = 0.0
    ready_since: float | None = None
    stop_asked_at: float | None = None
    cause: Cause | None = None
    """The reason for the last exit, if it is known."""
    unanswered_probes: int = 0


class MemberProcesses:
    """Starts, watches and stops members. `emit` is called with a line of text for each event."""

    def __init__(self, layout: Layout, emit: Callable[[str], None]) -> None:
        self._layout = layout
        self._emit = emit
        self._runs: dict[str, Run] = {}

    def adopt(self, members: Iterable[MemberPorts]) -> None:
        """Take over members that are still running from an earlier `dwcp up`."""
        urls = {member.name: member.client_url for member in members}
        for name, process in find_members(self._layout, urls).items():
            self._runs[name] = Run(MemberProcess(process, None), urls[name])
            self._emit(f"{name} runs already (pid {process.pid})")

    def pids(self) -> dict[str, int]:
        """Process ids of the members that run."""
        return {name: run.process.pid for name, run in self._runs.items() if run.process}

    def has_outdated(self) -> bool:
        """Whether a member still runs another version of DWCP."""
        return any(run.process and run.process.is_outdated for run in self._runs.values())

    def has_stopped(self) -> bool:
        """True if at least one member is not running."""
        return not all(run.process and run.process.running() for run in self._runs.values())

    def poll(self, name: str) -> Run:
        """Return the state of a member's process. If it has just exited, record and report that."""
        run = self._runs.setdefault(name, Run())
        now = time.monotonic()
        if run.process is not None and not run.process.running():
            code = run.process.exit_code
            attempts = run.attempts if run.stop_asked_at is not None else run.attempts + 1
            cause = _HUNG if run.unanswered_probes >= LIVENESS_FAILURES_MAX else None
            run = Run(attempts=attempts, last_exit=code, stopped_at=now)
            self._runs[name] = run
            self._emit(f"{name} stopped ({_describe(code)})")
            if code == EXIT_MACHINE:
                # The user's state machine has failed. Count at most 4 attempts, which limits the
                # restart delay to 8 s. The member then starts soon after the user fixes the code.
                run.attempts = min(attempts, 4)
            log = last_lines(self._layout.log(name), 20)
            run.cause = cause or _cause_of(code, attempts, "\n".join(log))
            if run.cause is not None and code in (EXIT_MACHINE, EXIT_STUCK):
                self._emit(f"{name} said: {run.cause.text}")
            elif code is not None and code > 0:
                for line in log[-3:]:
                    self._emit(f"{name} said: {readable(line)[:400]}")
        return run

    async def kill_hung_members(self) -> None:
        """Probe the running members until cancelled, and kill those that stay silent."""
        async with open_session() as http:
            while True:
                probes = [self._probe(http, name, run) for name, run in self._runs.items()]
                await asyncio.gather(asyncio.sleep(LIVENESS_PERIOD_S), *probes)

    async def _probe(self, http: aiohttp.ClientSession, name: str, run: Run) -> None:
        if run.process is None:
            return
        # Count probes instead of time, so that a computer that has slept restarts nobody.
        if not await _is_silent(http, inside_url(run.url)):
            run.unanswered_probes = 0
            return
        run.unanswered_probes += 1
        if run.unanswered_probes == LIVENESS_FAILURES_MAX:
            self._emit(f"Warning: {name} hangs: {_HUNG.text}")
            kill(run.process.process)

    def note_ready(self, name: str, *, ready: bool) -> None:
        """Record whether a member is ready, and reset its backoff after `STEADY_S`."""
        run = self.poll(name)
        now = time.monotonic()
        if not ready:
            run.ready_since = None
        elif run.ready_since is None:
            run.ready_since = now
            run.cause = None
        elif now - run.ready_since >= STEADY_S:
            run.attempts = 0

    def start(
        self,
        member: MemberPorts,
        command: list[str],
        *,
        revision: str,
        variables: Mapping[str, str] | None = None,
        public_listen: tuple[str, int] | None = None,
    ) -> None:
        """Start a member. If one of its ports is in use, record a failed attempt instead."""
        run = self.poll(member.name)
        if run.process is not None:
            return
        needed = [(ports.LOOPBACK, port) for port in member.own_ports]
        if public_listen is not None:
            needed.append(public_listen)
        taken = [port for host, port in needed if not ports.is_free(port, host)]
        if taken:
            run.attempts += 1
            run.stopped_at = time.monotonic()
            problem = f"another process has port {taken[0]}: stop it"
            run.cause = Cause(CauseReason.CRASH, f"it cannot start, because {problem}")
            self._emit(f"{member.name} cannot start: {problem}")
            return
        log = self._layout.log(member.name)
        run.process = MemberProcess.start(command, log, revision=revision, variables=variables)
        run.url = member.client_url
        self._emit(f"{member.name} started (pid {run.process.pid})")

    def stop(self, name: str) -> bool:
        """Ask a member to stop, and return True if this is the first such request.

        A later call kills the member if it has not stopped within `STOP_S_MAX`.
        """
        run = self.poll(name)
        now = time.monotonic()
        if run.process is None:
            return False
        if run.stop_asked_at is None:
            run.stop_asked_at = now
            terminate(run.process.process)
            return True
        if now - run.stop_asked_at > STOP_S_MAX:
            kill(run.process.process)
        return False

    def forget(self, name: str) -> None:
        """Forget a former member that has stopped."""
        self._runs.pop(name, None)

    def stop_all(self) -> list[str]:
        """Call `stop` for all members, and return the names of those that are still running."""
        for name in list(self._runs):
            self.stop(name)
        return sorted(self.pids())


async def _is_silent(http: aiohttp.ClientSession, url: str) -> bool:
    try:
        async with asyncio.timeout(LIVENESS_TIMEOUT_S), http.get(f"{url}/healthz", ssl=False):
            return False
    except TimeoutError:
        return True
    except aiohttp.ClientError, OSError:
        return False  # it is starting or stopping, or the problem is our own


def _cause_of(code: int | None, attempts: int, log: str) -> Cause | None:
    """Explain an exit, unless the next start is likely to succeed."""
    if code == EXIT_MACHINE:
        return machine_cause(log)
    if code == EXIT_STUCK:
        return stuck_cause(log)
    if code == EXIT_FAULT and (cause := disk_cause(log)):
        return cause
    if code == EXIT_DO_NOT_RESTART:
        return Cause(CauseReason.CRASH, last_words(log))
    if not code or attempts < 2:
        return None
    why = last_words(log) if code > 0 else signal.strsignal(-code)
    return Cause(CauseReason.CRASH, f"it keeps ending with {_describe(code)}: {why}")


def _describe(code: int | None) -> str:
    if code is None:
        return "exit code unknown"
    return f"signal {-code}" if code < 0 else f"exit code {code}"
