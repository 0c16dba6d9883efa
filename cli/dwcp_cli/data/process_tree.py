"""Ends a process together with all its descendants.

`dwcp lock` runs a user's command while it holds a lock. It uses this module to make sure that no
part of the command keeps running without the lock. We do not put the command in its own process
group, because the command could then not read from the terminal.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import psutil

POLL_S: Final = 0.02


def family_of(pid: int) -> set[psutil.Process]:
    """Return a process and its descendants, or an empty set if it has ended."""
    with suppress(psutil.Error):
        return _running({psutil.Process(pid)})
    return set()


async def end_with_children(processes: set[psutil.Process], grace_s: float) -> None:
    """Send SIGTERM to these processes and their descendants, and SIGKILL after `grace_s`."""
    family = _running(processes)
    for process in family:
        with suppress(psutil.Error):
            process.terminate()
    with suppress(TimeoutError):
        async with asyncio.timeout(grace_s):
            while family := _running(family):  # noqa: ASYNC110 - only a parent can wait for a process
                await asyncio.sleep(POLL_S)
    for process in _running(family):
        with suppress(psutil.Error):
            process.kill()


def _running(processes: set[psutil.Process]) -> set[psutil.Process]:
    """Return the processes that still run, together with their descendants."""
    running: set[psutil.Process] = set()
    for process in processes:
        with suppress(psutil.Error):
            if process.status() != psutil.STATUS_ZOMBIE:
                running |= {process, *process.children(recursive=True)}
    return running
