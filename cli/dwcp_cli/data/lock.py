"""`dwcp lock`: holds a distributed lock while a command runs, like `etcdctl lock`.

The lock is a key with a lease, which the client keeps renewing. If the renewals fail, the client
treats the lock as lost shortly before the lease can expire. This module uses the remaining time to
end the command and its children, before somebody else can get the lock.

The command also gets a fencing token: a number that grows with each new holder of the lock. Other
systems can use the token to refuse a former holder.
"""

from __future__ import annotations

import asyncio
import math
import os
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import click

from dwcp import errors
from dwcp.client import Client
from dwcp.lease import SAFE_SHARE
from dwcp.recipes.lock import TTL_S, Lock
from dwcp_cli.common.exit_codes import print_error
from dwcp_cli.common.options import Duration
from dwcp_cli.common.output import show
from dwcp_cli.data.keys import Source, options, with_client

if TYPE_CHECKING:
    import psutil

EXIT_NOT_ACQUIRED: Final = 6
EXIT_LOST: Final = 7
EXIT_CANNOT_RUN: Final = 127
EXIT_SIGNAL: Final = 128
"""If signal N ends a program, shells report the exit code 128 + N."""
EXIT_HELP: Final = (
    "Exit codes: normally the exit code of COMMAND. Otherwise: 0 released; 1 refused; "
    "2 wrong usage; 3 no cluster in DIR; "
    "4 or 5 no answer; 6 not acquired within --wait; 7 lost; 127 COMMAND could not start."
)
WHY_LOST: Final = (
    "its lease ended, its key was deleted, or the cluster did not answer in time. "
    "Check `dwcp status`"
)
SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@click.command(epilog=EXIT_HELP)
@click.argument("name")
@click.argument("command", nargs=-1, metavar="[-- COMMAND [ARGUMENT]...]")
@click.option(
    "--ttl",
    "ttl_s",
    type=Duration(2, whole=True),
    default=f"{TTL_S}s",
    show_default=True,
    help="How long the lock stays held if this process is killed.",
)
@click.option(
    "--wait",
    "wait_s",
    type=Duration(0, 10**9),
    help="How long to wait for the lock. Use 0 to try only once. By default there is no limit.",
)
@options
def lock(
    name: str,
    command: tuple[str, ...],
    *,
    ttl_s: int,
    wait_s: float | None,
    source: Source,
    timeout_s: float,
) -> None:
    """Wait for the lock NAME, and hold it while COMMAND runs.

    Write `--` before COMMAND. COMMAND runs without a shell, so use `sh -c '...'` for pipes or
    variables. If you give no COMMAND, the lock's key is printed, and the lock is held until Ctrl-C.

    The client must be allowed to read and write the keys that start with NAME/.

    COMMAND gets the fencing token in DWCP_LOCK_TOKEN, and the lock's key in DWCP_LOCK_KEY. For
    compatibility with etcdctl, ETCD_LOCK_REV and ETCD_LOCK_KEY have the same values.

    If the lock is lost, COMMAND and its child processes get SIGTERM. They have 10% of --ttl to
    exit, and then get SIGKILL.
    """
    if not name:
        raise click.BadParameter("must not be empty", param_hint="NAME")

    async def run(client: Client) -> int:
        wait_ms = None if wait_s is None else math.ceil(wait_s * 1000)
        wanted = client.lock(os.fsencode(name), ttl_s=ttl_s, timeout_ms=wait_ms)
        grace_s = ttl_s * (1 - SAFE_SHARE)
        try:
            return await _Holder(wanted, command, grace_s).run()
        except errors.NotAcquired as error:
            return _report(EXIT_NOT_ACQUIRED, f"the lock {error}")
        except errors.LockLost:
            return _report(EXIT_LOST, f"the lock {name!r} was lost: {WHY_LOST}")

    raise SystemExit(with_client(source, timeout_s, run))


def _report(code: int, problem: str) -> int:
    print_error(problem)
    return code


class _Holder:
    """Waits for the lock and holds it. Forwards signals to the running command."""

    def __init__(self, wanted: Lock, command: tuple[str, ...], grace_s: float) -> None:
        self._lock = wanted
        self._command = command
        self._grace_s = grace_s
        self._process: asyncio.subprocess.Process | None = None
        self._signal = 0
        self._to_end: set[psutil.Process] = set()
        """The processes that must not outlast the command."""

    async def run(self) -> int:
        """Acquire the lock, run the command, and return the exit code. Raises LockLost."""
        work = asyncio.create_task(self._hold())
        for number in SIGNALS:
            if signal.getsignal(number) != signal.SIG_IGN:  # respect nohup, which ignores SIGHUP
                asyncio.get_running_loop().add_signal_handler(number, self._on_signal, number, work)
        try:
            return await work
        except asyncio.CancelledError:
            if self._lock.token and not self._command:
                return 0  # without a command, a signal is the normal way to release the lock
            return EXIT_SIGNAL + self._signal

    def _on_signal(self, number: int, work: asyncio.Task[int]) -> None:
        self._signal = number
        if self._process is None:
            work.cancel()
            return
        if number == signal.SIGINT and _is_in_foreground():
            return  # the terminal has already sent Ctrl-C to the command
        from dwcp_runtime.process_tree import family_of

        # Remember the command's children before sending the signal. If the command is a shell, the
        # signal ends only the shell. We could then no longer find the children, and they would keep
        # running without the lock.
        if self._process.returncode is None:
            self._to_end |= family_of(self._process.pid)
        with suppress(ProcessLookupError):
            self._process.send_signal(number)

    async def _hold(self) -> int:
        async with self._lock as held:
            key = os.fsdecode(held.key)
            token = str(held.token)
            if self._command:
                names = {"DWCP_LOCK_KEY": key, "DWCP_LOCK_TOKEN": token}
                names |= {"ETCD_LOCK_KEY": key, "ETCD_LOCK_REV": token}
                return await self._run_command(os.environ | names)
            fields = {"key": held.key.decode(errors="backslashreplace"), "token": held.token}
            show(fields, held.key)
            await held.lost.wait()
            raise errors.LockLost

    async def _run_command(self, environment: dict[str, str]) -> int:
        from dwcp_runtime.process_tree import end_with_children, family_of  # slow to load

        try:
            process = await asyncio.create_subprocess_exec(*self._command, env=environment)
        except OSError as error:
            return _report(EXIT_CANNOT_RUN, f"cannot run {self._command[0]}: {error.strerror}")
        self._process = process
        ended = asyncio.create_task(process.wait())
        lost = asyncio.create_task(self._lock.lost.wait())
        await asyncio.wait((ended, lost), return_when=asyncio.FIRST_COMPLETED)
        lost.cancel()
        if not ended.done():
            self._to_end |= family_of(process.pid)
        await end_with_children(self._to_end, self._grace_s)
        code = await ended
        if self._lock.lost.is_set():
            raise errors.LockLost
        return code if code >= 0 else EXIT_SIGNAL - code  # `code` is -N after signal N


def _is_in_foreground() -> bool:
    """True if the terminal sends Ctrl-C to the command, too."""
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:  # noqa: PTH123
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False
