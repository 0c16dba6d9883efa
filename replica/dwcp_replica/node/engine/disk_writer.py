"""Writes the consensus engine's records to the log, and waits while the disk is full.

The engine (runner.py) decides what to write and when. All writes run on one thread, so they reach
the disk in order. A full disk does not end the process: the write is retried until there is room.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

from dwcp_replica.api.metrics import ReplicaMetrics
from dwcp_replica.consensus.effects import Record
from dwcp_replica.durable.faults import DiskFull
from dwcp_replica.limits import NodeLimits
from dwcp_replica.node.engine.pace import DiskPace

_log = logging.getLogger(__name__)


class Journal(Protocol):
    """The log in which records become durable. If `sync` fails, the process must end.

    If `append` raises DiskFull, none of the records was written.
    """

    def append(self, records: list[Record]) -> None:
        """Write records."""
        ...

    def sync(self) -> None:
        """Make everything written durable."""
        ...

    def close(self) -> None:
        """Close the files."""
        ...


class DiskWriter:
    """Owns the thread that writes the log, and knows whether the disk is slow or full."""

    def __init__(self, journal: Journal, limits: NodeLimits, metrics: ReplicaMetrics) -> None:
        self.thread = ThreadPoolExecutor(1, "dwcp-disk")
        self.pace = DiskPace(limits)
        self.is_full = False
        self.on_full: Callable[[], None] = lambda: None
        """Called after each write that found the disk full. It may free some space."""
        self.total_ms = 0.0
        """The total time of all writes to the log."""
        self._journal = journal
        self._limits = limits
        self._metrics = metrics

    async def wait_for(self, write: Awaitable[None]) -> None:
        """Wait for a write, and time the wait so that a stalled disk is noticed."""
        self.pace.begin_wait(time.monotonic())
        try:
            await write
        finally:
            self.pace.end_wait(time.monotonic())

    async def retry_while_full(self, write: Callable[[], Awaitable[None]]) -> None:
        """Run a write, and retry it for as long as it raises DiskFull."""
        while True:
            try:
                await write()
            except DiskFull as error:
                if not self.is_full:
                    _log.error("disk-full", extra={"detail": str(error)})
                self.is_full = True
                self.on_full()
                await asyncio.sleep(self._limits.disk_full_retry_s)
            else:
                if self.is_full:
                    _log.warning("disk-has-room-again")
                self.is_full = False
                return

    def write(self, records: list[Record]) -> None:
        """Append records to the log and sync it. Run this on `thread`. Raises DiskFull."""
        began_s = time.perf_counter()
        self._journal.append(records)
        self._journal.sync()
        took_s = time.perf_counter() - began_s
        self.pace.note(took_s)
        self.total_ms += took_s * 1000
        self._metrics.fsync_seconds.observe(took_s)
        self._metrics.group_records.observe(len(records))
