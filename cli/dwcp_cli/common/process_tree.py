"""Ends a command that `dwcp` has started, together with the processes that it has started."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import psutil

POLL_S: Final = 0.02


async def end_with_children(pid: int, grace_s: float) -> None:
    """End a process and its descendants. A process group would cut them off from the terminal."""
    family: set[psutil.Process] = set()
    with suppress(psutil.Error):
        family = _running({psutil.Process(pid)})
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
