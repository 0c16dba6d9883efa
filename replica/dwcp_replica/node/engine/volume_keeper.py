"""Keeps a member's files within their shares of the volume (dwcp_runtime/wire/volume.py).

It syncs the state, reports low space through the log, defragments when it is this member's turn
(store/kv/disks.py), and deletes evidence that is no longer needed. Long work runs on threads.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from dwcp.wire.reports import DiskReport
from dwcp.wire.signing import Signer
from dwcp.wire.status import DiskView
from dwcp_replica.consensus.effects import Refresh, Submit
from dwcp_replica.durable import space
from dwcp_replica.durable.faults import DiskFull
from dwcp_replica.node.engine.log_compactor import LogCompactor
from dwcp_replica.node.engine.runner import Engine
from dwcp_replica.node.startup import Recovered
from dwcp_replica.store.kv.disks import NO_REPORT, is_news
from dwcp_replica.store.member_operations import member_envelope
from dwcp_runtime.waiting import until_next_s, wait_at_most
from dwcp_runtime.wire.volume import MIB, Shares

BUSY_POLL_S: Final = 0.05
CHECK_S: Final = 0.005
REPEAT_S: Final = 5.0
"""A report is repeated after this long, if it was lost or its member still waits for a turn."""
DEFRAGMENT_EVERY_S: Final = 600.0
"""A file that keeps growing back is left alone for this long, unless much of it is unused."""
UNUSED_BYTES_MIN: Final = MIB // 4
SPARE_BELOW: Final = 96
"""A disk with this many times the spare file's size free gets none."""

_log = logging.getLogger(__name__)


class VolumeKeeper:
    """Looks after the files in `directory`. Runs on the event loop."""

    def __init__(
        self,
        directory: Path,
        recovered: Recovered,
        engine: Engine,
        compactor: LogCompactor,
        sign_as: tuple[bytes, Callable[[], Signer]],
    ) -> None:
        self.is_low = False
        self._directory = directory
        self._state = recovered.state
        self._store = recovered.store
        self._checkpoints = recovered.checkpoints
        self._engine = engine
        self._compactor = compactor
        self._genesis, self._signer = sign_as
        self._threads = ThreadPoolExecutor(2, "dwcp-state")
        self._committed = asyncio.Event()
        self._woken = asyncio.Event()
        self._copy: asyncio.Future[None] | None = None
        self._log_bytes_max = 0
        """A copy is given up when the log, which cannot be cut meanwhile, reaches this size."""
        self._defragmented = 0
        self._awaited = (0, 0)
        """A user's request to defragment, and the checkpoint that must be saved before."""
        self._defragmented_s = self._sent_s = -math.inf
        self._unused_since_s = math.inf
        self._sent = NO_REPORT
        self._log_bytes = 0
        self._log_index = 0
        self._log_since_s = math.inf
        self._refreshed = -1
        self._measure()
        self._state.on_commit = self._committed.set
        engine.disk.on_full = self._release_spare

    @property
    def view(self) -> DiskView:
        """The figures for the status and the metrics."""
        return DiskView(
            used_bytes=space.used_bytes(self._directory),
            free_bytes=self._space.free_bytes + self._space.spare_bytes,
            state_bytes=self._state.records.used_bytes,
            is_low=self.is_low or self._engine.disk.is_full,
        )

    def settled(self, epoch: int) -> None:
        """A quorum holds the start of this epoch, so the evidence of earlier ones can go."""
        archive = self._compactor.archive
        archive.first_epoch = max(archive.first_epoch, epoch)
        self._threads.submit(archive.prune)  # after a failure, the next cut of the log tries again

    async def sync_forever(self) -> None:
        """Sync the state after each commit, until cancelled. Raises DiskFailure."""
        while True:
            await self._committed.wait()
            self._committed.clear()
            try:
                await asyncio.get_running_loop().run_in_executor(self._threads, self._state.sync)
            except DiskFull:
                self._release_spare()
                await asyncio.sleep(self._engine.limits.volume_poll_s)
                self._committed.set()
            self._woken.set()
            self._engine.resume()

    async def run(self) -> None:
        """Look at the disk after each commit and once a second, until cancelled."""
        while True:
            self._woken.clear()
            self._measure()
            await self._keep_spare()
            self._limit_evidence()
            await self._finish_copy()
            is_busy = not self._store.is_fetching_state and self._report_and_defragment()
            self._cut_idle_log()
            self._engine.resume()
            self._state.check(CHECK_S)
            records = self._state.records
            is_busy = (is_busy or records.is_writing) and records.failure is None
            pause_s = BUSY_POLL_S if is_busy else until_next_s(self._engine.limits.volume_poll_s)
            await wait_at_most(pause_s, self._woken.wait())

    def close(self) -> None:
        """Wait for the threads, and give back the spare file's space."""
        self._state.is_copying = False
        self._threads.shutdown()
        self._release_spare()

    # --- space -----------------------------------------------------------------------------------

    def _measure(self) -> None:
        records = self._state.records
        record = self._engine.record
        self._space = now = space.measure(self._directory)
        self._shares = shares = Shares.of(record.settings.quota_bytes, now.total_bytes)
        self._unused_bytes = records.used_bytes - records.live_bytes
        room_bytes = now.free_bytes + now.spare_bytes + self._compactor.log_bytes
        is_low = shares.is_low(room_bytes, self._unused_bytes, was_low=self.is_low)
        is_low = is_low or records.failure is not None
        if is_low != self.is_low:
            extra = {"free_bytes": now.free_bytes, "detail": records.failure}
            _log.warning("disk-space-low" if is_low else "disk-space-sufficient", extra=extra)
        self.is_low = is_low
        records.view_bytes_max = 0 if is_low else shares.view_bytes
        records.history_bytes_max = self._unused_bytes + shares.growth_bytes(room_bytes)
        self._compactor.set_limits(shares, is_low=is_low)
        if record.trust == "Crash":  # nobody lies, so there is nothing to prove
            self._compactor.archive.first_epoch = sys.maxsize

    async def _keep_spare(self) -> None:
        now = self._space
        size_bytes = self._shares.spare_bytes
        if self.is_low and now.free_bytes < size_bytes:
            self._release_spare()
        elif not (self.is_low or now.spare_bytes) and now.free_bytes < SPARE_BELOW * size_bytes:
            loop = asyncio.get_running_loop()
            await loop.run_in_executor(self._threads, space.set_aside, self._directory, size_bytes)

    def _release_spare(self) -> None:
        space.release(self._directory)

    def _limit_evidence(self) -> None:
        epoch = self._engine.record.epoch
        size_bytes = self._compactor.archive.size_bytes(epoch)
        if size_bytes >= self._shares.evidence_bytes:
            if self._refreshed != epoch:
                self._refreshed = epoch
                _log.info("refresh-requested", extra={"epoch": epoch, "evidence_bytes": size_bytes})
            self._engine.inbox.put(Refresh(epoch))

    def _cut_idle_log(self) -> None:
        """Cut the log once after large writes have ended. No further write may come to do it."""
        size_bytes = self._compactor.log_bytes
        now_s = time.monotonic()
        index = self._store.applied_index
        # A cut makes the log grow for a moment too, and must not cause the next one.
        if size_bytes > self._log_bytes + MIB and index != self._log_index:
            self._log_bytes = size_bytes
            self._log_since_s = now_s
        self._log_index = index
        self._log_bytes = min(self._log_bytes, size_bytes)
        if now_s - self._log_since_s >= self._engine.limits.settle_s:
            self._log_since_s = math.inf
            self._compactor.compact_soon()

    # --- reports and turns -----------------------------------------------------------------------

    def _report_and_defragment(self) -> bool:
        """Returns True if something is about to change."""
        signer = self._signer()
        record = self._engine.record
        keys = self._store.key_store
        me = signer.public_key
        disks = keys.disks.state
        head = keys.keys.head
        if record.member_with(me) is None:
            return False
        stored = disks.report_of(me)
        self._defragmented = max(self._defragmented, stored.defragmented)
        wants_turn = self._copy is not None or self._wants_copy(head.defragments)
        if wants_turn and disks.queue[:1] == (me,) and self._copy is None:
            self._begin_copy()
        file_bytes = self._state.records.used_bytes
        # An earlier report may still be on its way, and must not displace this one.
        sequence = max(stored.sequence, self._sent.sequence) + 1
        report = DiskReport(sequence, self.is_low, wants_turn, self._defragmented, file_bytes)
        since_s = time.monotonic() - self._sent_s
        is_waiting = wants_turn and self._copy is None
        is_due = is_news(stored, report) or head.disks_low != disks.is_low(record)
        is_under_way = self._sent.sequence > stored.sequence and not is_news(self._sent, report)
        if (is_due and not is_under_way) or ((is_due or is_waiting) and since_s >= REPEAT_S):
            self._sent, self._sent_s = report, time.monotonic()
            self._engine.inbox.put(Submit(member_envelope(self._genesis, signer, report)))
        return wants_turn or self._defragmented < head.defragments

    def _wants_copy(self, requested: int) -> bool:
        """True if this member should defragment now. `requested` counts the users' requests."""
        records = self._state.records
        shares = self._shares
        now_s = time.monotonic()
        live_bytes = records.used_bytes - self._unused_bytes
        fits = shares.fits_copy(live_bytes, self._space.free_bytes, is_low=self.is_low)
        if self._defragmented < requested:
            # The pages are free only once the compactions before the request are on disk.
            if self._awaited[0] != requested:
                if self._store.has_garbage or self._store.in_entry:
                    return False
                self._awaited = (requested, self._checkpoints.newest)
            if self._checkpoints.saved < self._awaited[1]:
                return False
            if fits and self._unused_bytes >= UNUSED_BYTES_MIN:
                return True
            if not fits:
                _log.warning("defragment-put-off", extra={"detail": "no room for a copy"})
            self._defragmented = requested
            self._compactor.compact_soon()
        least_bytes = (
            shares.spare_bytes if self.is_low else max(shares.spare_bytes, live_bytes // 2)
        )
        is_worthwhile = fits and self._unused_bytes >= least_bytes
        self._unused_since_s = min(self._unused_since_s, now_s) if is_worthwhile else math.inf
        if self.is_low:
            return is_worthwhile and now_s - self._defragmented_s >= self._engine.limits.settle_s
        is_large = self._unused_bytes >= 2 * shares.reserve_bytes
        is_rested = is_large or now_s - self._defragmented_s >= DEFRAGMENT_EVERY_S
        is_settled = now_s - self._unused_since_s >= self._engine.limits.settle_s
        return is_rested and is_settled and not self._checkpoints.is_backed_up

    def _begin_copy(self) -> None:
        if not (self._state.records.is_writing or self._checkpoints.is_backed_up):
            self._state.begin_copy()
            self._log_bytes_max = self._compactor.log_bytes + self._shares.log_growth_bytes
            loop = asyncio.get_running_loop()
            self._copy = loop.run_in_executor(self._threads, self._state.copy)

    async def _finish_copy(self) -> None:
        copy = self._copy
        state = self._state
        if copy is None:
            return
        if self._compactor.log_bytes > self._log_bytes_max or self._checkpoints.is_backed_up:
            state.is_copying = False
        if not copy.done():
            return
        detail = "too much was written meanwhile, or a backup or a state transfer began"
        try:
            copy.result()
        except DiskFull as error:
            detail = str(error)
        self._copy, before_bytes = None, state.records.used_bytes
        self._defragmented = self._store.key_store.keys.head.defragments
        self._defragmented_s, self._unused_since_s = time.monotonic(), math.inf
        if state.end_copy():
            freed_bytes = before_bytes - state.records.used_bytes
            _log.info("defragmented", extra={"freed_bytes": freed_bytes})
        else:
            _log.warning("defragment-put-off", extra={"detail": detail})
        self._compactor.compact_soon()
        self._engine.resume()
        await asyncio.get_running_loop().run_in_executor(self._threads, state.remove_copy)
        self._measure()
