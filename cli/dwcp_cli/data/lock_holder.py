"""Holds a distributed lock while a command runs. `dwcp lock` uses this module.

The lock is a key with a lease, which the client keeps renewing. If the renewals fail, the client
treats the lock as lost shortly before the lease can expire. This module uses the remaining time to
end the command and its children, before somebody else can get the lock.

The command also gets a fencing token: a number that grows with each new holder of the lock. Other
systems can use the token to refuse a former holder.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dwcp import errors
from dwcp.recipes.lock import Lock

if TYPE_CHECKING:
    import psutil

EXIT_SIGNAL: Final = 128
"""If signal N ends a program, shells report the exit code 128 + N."""
SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class CommandStartError(Exception):
    """The command could not start, for example because the program does not exist."""


class LockHolder:
    """Waits for the lock and holds it. Forwards signals to the running command.

    Args:
        wanted: the lock, which is not yet acquired.
        command: the program and its arguments. If empty, the lock is held until a signal arrives.
        grace_s: the time between SIGTERM and SIGKILL when the command must end.
        on_held: called when the lock is acquired, but only if there is no command.
    """

    def __init__(
        self,
        wanted: Lock,
        command: tuple[str, ...],
        grace_s: float,
        on_held: Callable[[Lock], None],
    ) -> None:
        self._lock = wanted
        self._command = command
        self._grace_s = grace_s
        self._on_held = on_held
        self._process: asyncio.subprocess.Process | None = None
        self._signal = 0
        self._to_end: set[psutil.Process] = set()
        """The processes that must not outlast the command."""

    async def run(self) -> int:
        """Acquire the lock, run the command, and return the exit code.

        Raises:
            NotAcquired, LockLost, CommandStartError.
        """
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
        from dwcp_cli.data.process_tree import family_of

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
            self._on_held(held)
            await held.lost.wait()
            raise errors.LockLost

    async def _run_command(self, environment: dict[str, str]) -> int:
        from dwcp_cli.data.process_tree import end_with_children, family_of  # slow to load

        try:
            process = await asyncio.create_subprocess_exec(*self._command, env=environment)
        except OSError as error:
            raise CommandStartError(f"cannot run {self._command[0]}: {error.strerror}") from error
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
