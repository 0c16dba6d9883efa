"""Divides two cores among processes that would normally have machines of their own.

`nice` is not enough for that. Linux first divides the processors among sessions ("autogroups"),
and each member has a session of its own.
"""

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from support.cli.local import left_running

PROGRAMS_NICENESS: Final = "-10"
RESTORED_NICENESS: Final = "10"


def _set_niceness(pid: int, niceness: str) -> str:
    """Set the niceness of a process's session, and return the former one."""
    with suppress(OSError):  # the process has ended, or the kernel has no autogroups
        group = Path(f"/proc/{pid}/autogroup")
        before = group.read_text().split()[-1]
        if before != niceness:
            group.write_text(niceness)
        return before
    return niceness


@contextmanager
def share_of_many_programs() -> Iterator[None]:
    """Give this process more than one share, because it runs two dozen programs.

    Otherwise the shop waits for the devices' turns in our own event loop, and not for the cluster.
    """
    before = _set_niceness(os.getpid(), PROGRAMS_NICENESS)
    try:
        yield
    finally:
        _set_niceness(os.getpid(), before)


def _lower_priority(root: Path) -> None:
    for pid in left_running(root):
        with suppress(ProcessLookupError):
            if os.getsid(pid) == pid:
                _set_niceness(pid, RESTORED_NICENESS)


async def keep_priority_low(root: Path) -> None:
    """Lower the priority of the processes of the cluster in `root`, until cancelled."""
    while True:
        await asyncio.to_thread(_lower_priority, root)
        await asyncio.sleep(0.25)
