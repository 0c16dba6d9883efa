"""Ends a command that `dwcp` has started, together with the processes that it has started."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import psutil

POLL_S: Final = 0.02


def family_of(pid: int) -> set[psutil.Process]:
    """A process and its descendants. A process group would cut them off from the terminal."""
    with suppress(psutil.Error):
        return _running({psutil.Process(pid)})
    return set()


async def end_with_children(processes: set[psutil.Process], grace_s: float) -> None:
    """End these processes and their descendants."""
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
    """Those that have not ended, and their descendants."""
    running: set[psutil.Process] = set()
    for process in processes:
        with suppress(psutil.Error):
            if process.status() != psutil.STATUS_ZOMBIE:
                running |= {process, *process.children(recursive=True)}
    return running
