"""Detects a log entry whose execution does not end, such as a user's command with an endless loop.

Entries run on the event loop, so a stuck member answers nothing, not even its status. Only a signal
handler can still act. A thread would not do, because a long call into C, such as matching a regular
expression, holds the interpreter lock.

The event loop postpones an alarm again and again. If the loop stands still, the alarm rings once a
second. After STUCK_S rings within one entry, the handler logs the entry and the stack. It then ends
the process with EXIT_STUCK, because an exit is what every platform reports to the operator.

The command may only be slow, as a large migration is. So the process leaves a note in the volume,
and after the restart that entry gets all the time that it needs.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Final

from dwcp_replica.node.config import EXIT_STUCK
from dwcp_replica.store.store import Store

STUCK_S: Final = 10
POSTPONE_EVERY_S: Final = 1.0
STACK_FRAMES_MAX: Final = 30

_log = logging.getLogger(__name__)


class Watchdog:
    """Watches the store that `current_store` returns. It owns the process's SIGALRM."""

    def __init__(self, volume: Path, current_store: Callable[[], Store | None]) -> None:
        self._note = volume / "stuck"
        self._current_store = current_store
        self._rings = 0
        self._ringing_index = 0
        self._excused_upto = 0

    async def run(self) -> None:
        """Postpone the alarm until cancelled. Must run on the main thread."""
        with suppress(OSError, ValueError):
            self._excused_upto = int(self._note.read_text())
            # Use the note only once. A later Pod must exit again, or its status would show nothing.
            self._note.unlink()
        signal.signal(signal.SIGALRM, self._ring)
        try:
            while True:
                self._rings = 0
                signal.setitimer(signal.ITIMER_REAL, 2 * POSTPONE_EVERY_S, 1.0)
                await asyncio.sleep(POSTPONE_EVERY_S)
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)

    def _ring(self, _number: int, frame: FrameType | None) -> None:
        store = self._current_store()
        if store is None or not store.in_entry:
            return
        index = store.applied_index
        # Count for each entry separately. Several slow entries in a row can also hold up the loop.
        if index != self._ringing_index:
            self._ringing_index = index
            self._rings = 0
        # Count rings instead of seconds, so that a suspended process does not look stuck.
        self._rings += 1
        if self._rings != STUCK_S:
            return
        # Two lines, because Kubernetes keeps only the last 2 kB of a log for the Pod's status.
        stack = "".join(traceback.format_stack(frame, STACK_FRAMES_MAX))
        _log.critical("stuck-stack", extra={"index": index, "stack": stack})
        _log.critical("execution-stuck", extra={"detail": _describe(store)})
        if index > self._excused_upto:
            # Without the note, a slow entry could never finish. Then it is better to keep running.
            with suppress(OSError):
                self._note.write_text(str(index))
                os._exit(EXIT_STUCK)


def _describe(store: Store) -> str:
    what = f"entry {store.applied_index}"
    moment = store.machine.running
    setting = store.record.settings.machine
    if moment is not None and setting is not None:
        what = f"a command of the client {moment.client} to the machine {setting.name}, in {what},"
    return f"{what} has not ended after {STUCK_S} s. The member's log has its stack"
