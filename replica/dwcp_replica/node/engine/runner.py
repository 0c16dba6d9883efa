"""Steps the core and carries out its effects in order: write, send, execute, answer.

    inbox ──step──> group being filled ──(one write, one fdatasync)──> send, execute, publish
      ^                                                                      │
      └────────────────────────── Applied ───────────────────────────────────┘

All waiting events are stepped, and their effects merge into one group, which costs one fdatasync.
Groups complete strictly in order: nothing of a group is sent before the fdatasync of that group and
of all groups before it, even if the group itself persists nothing.

A small group is completed in the turn of the event loop that filled it: with one write at a time,
handing work to another task would cost more than the work (`_is_light`). Everything else
is completed by a second task, while the next group fills. Writes always run on the disk's thread.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, Protocol

from dwcp.system import thread_ms
from dwcp.wire.records import EpochRecord
from dwcp_replica.api.metrics import ReplicaMetrics
from dwcp_replica.consensus.clock import ListeningClock
from dwcp_replica.consensus.effects import (
    Applied,
    CheckpointStable,
    EntryRecord,
    Event,
    Executed,
    Outbound,
    ReadIndex,
    Ready,
    Record,
    Restored,
    Saved,
    Tick,
    Timing,
    TransferBegun,
)
from dwcp_replica.consensus.outline import Outline
from dwcp_replica.consensus.replica import EngineStatus, Replica
from dwcp_replica.durable.faults import DiskFull
from dwcp_replica.node.engine.intake import Inbox
from dwcp_replica.node.engine.log_compactor import LogCompactor
from dwcp_replica.node.engine.pace import DiskPace
from dwcp_replica.node.engine.phase_timer import PhaseTimer
from dwcp_replica.node.engine.site_time import SiteTime
from dwcp_replica.store.checkpoint_store import CheckpointStore
from dwcp_replica.store.comparison import StateComparison
from dwcp_replica.store.records import View
from dwcp_replica.store.store import Outcome, Store
from dwcp_runtime.wire.log import Entry, decode_batch

TICK_S_MIN: Final = 0.005
TICK_S_MAX: Final = 0.1
"""The longest time between two ticks, unless the core is quiet."""
CLOCK_S_MAX: Final = 0.02
"""The core's clock may be this late while no timer of the core is due."""
STEPS_AT_ONCE_MAX: Final = 128
"""Yield to the event loop after this many events."""
GROUP_RECORDS_MAX: Final = 4096
"""The group being filled grows no further while the disk is busy."""
LIGHT_RECORDS_MAX: Final = 8
LIGHT_ENTRIES_MAX: Final = 2
LIGHT_BYTES_MAX: Final = 64 * 1024
"""A larger group is completed by a task of its own."""

_Conditions = dict[asyncio.Future[None], Callable[[], bool]]
_log = logging.getLogger(__name__)


class Journal(Protocol):
    """Where records become durable; a failure of `sync` must end the process.

    `append` may raise DiskFull: then it took none of the records.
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


class Effects(Protocol):
    """The engine's outputs, which are released once their records are durable."""

    def send(self, messages: list[Outbound]) -> None:
        """Send to peers."""
        ...

    def links(self) -> tuple[frozenset[int], frozenset[int], frozenset[int]]:
        """The peers for a `Tick`: connected, arriving and leaving."""
        ...

    def executed(self, outcomes: tuple[Outcome, ...]) -> None:
        """Answer the clients that wait for these."""
        ...

    def advanced(self) -> None:
        """Entries were executed, or the state was replaced."""
        ...

    def publish(self, events: list[Event]) -> None:
        """Update logs and metrics. Raises if an event means that the process must stop."""
        ...


async def _call(work: Callable[..., object], *arguments: object) -> None:
    work(*arguments)


async def _until_checked(conditions: _Conditions, condition: Callable[[], bool]) -> None:
    held = asyncio.get_running_loop().create_future()
    conditions[held] = condition
    try:
        await held
    finally:
        del conditions[held]


def _wake(conditions: _Conditions) -> None:
    """Wake only the tasks whose condition is true."""
    for held, condition in conditions.items():
        if held.done():
            continue
        try:
            holds = condition()
        except Exception as error:  # noqa: BLE001 - raised in the waiting task
            held.set_exception(error)
        else:
            if holds:
                held.set_result(None)


class Engine:
    """Runs the core and its store. Use it only on the event loop's thread."""

    def __init__(
        self,
        core: Replica,
        store: Store,
        checkpoints: CheckpointStore,
        journal: Journal,
        compactor: LogCompactor,
        effects: Effects,
        metrics: ReplicaMetrics,
    ) -> None:
        self.limits = compactor.limits
        self.inbox = Inbox()
        self.site_time = SiteTime(lambda: core.record)
        self.disk_full = False
        self.on_disk_full: Callable[[], None] = lambda: None
        self.disk_ms = 0.0
        """The total time of all writes to the log."""
        self.rtts_ms: dict[bytes, float] = {}
        """The round trip to each member in the last round of measurements, by key."""
        self.round_trip_ms = 0
        """The same to a quorum."""
        self.core = core
        """Anybody may read it. Events reach it only through `inbox`."""
        self._store = store
        self._checkpoints = checkpoints
        self.comparison = StateComparison(store)
        self._journal = journal
        self._compactor = compactor
        self._effects = effects
        self._metrics = metrics
        self._phases = PhaseTimer(metrics.phase_seconds)
        self._disk = ThreadPoolExecutor(1, "dwcp-disk")
        self._pace = DiskPace(self.limits)
        self._status: EngineStatus | None = None
        self._next: EpochRecord | None = None
        self._filling = Ready()
        self._releasing = False
        self._releasing_since_s = 0.0
        self._filled = asyncio.Event()
        self._awaited: _Conditions = {}
        self._watched: _Conditions = {}
        self._has_changed = False
        """True after a tick, an executed entry or an event, until `_watched` is checked."""
        self._pending_reads: dict[bytes, list[Callable[[bool], None]]] = {}
        self._clock = ListeningClock()
        self._tick_s = self._core_s = self._next_tick_s = 0.0
        self._timer_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def status(self) -> EngineStatus:
        """The core's current status."""
        if self._status is None:
            self._status = self.core.status()
        return self._status

    @property
    def record(self) -> EpochRecord:
        """The newest epoch record (Replica.record)."""
        return self.core.record

    @property
    def hears_quorum(self) -> bool:
        """True if a quorum has spoken within a request timeout. Connections fail much later."""
        return self.core.quorum_silent_ms <= self.record.settings.request_timeout_ms

    @property
    def is_disk_stalled(self) -> bool:
        """True while writes to the log take so long that this member's votes come too late."""
        timeout_s = self.record.settings.request_timeout_ms / 1000
        return self._pace.is_stalled(time.monotonic(), timeout_s)

    @property
    def view(self) -> int:
        """The present view or term (Replica.view)."""
        return self.core.view

    @property
    def followed(self) -> int | None:
        """The leader that this replica follows (Replica.followed)."""
        return self.core.followed

    def timing(self) -> Timing:
        """The present moment, for judging the leader."""
        return Timing(time.monotonic() * 1000, thread_ms() + self.disk_ms)

    @property
    def checkpoint_index(self) -> int:
        """The newest checkpoint that was made here, stable or not."""
        return self._checkpoints.newest

    def observe(self, observer: Callable[[Ready], None]) -> None:
        """Show `observer` the effects of each step that writes or executes something."""
        self._phases.observer = observer

    def prove_newest(self, token: bytes, then: Callable[[bool], None]) -> None:
        """Ask the core to confirm that the executed state is up to date (the read index)."""
        self._pending_reads.setdefault(token, []).append(then)  # a duplicate query waits again
        self.inbox.put(ReadIndex(token))

    def backup(self) -> tuple[Outline, View | None] | None:
        """A backup's outline and a snapshot of the saved state; None if there is no proof yet."""
        if self._store.is_fetching_state:
            return None
        outline = self.core.outline(self._checkpoints.saved)
        if outline is None:
            return None
        return outline, None if outline.is_empty else self._checkpoints.view()

    @property
    def commit_ms(self) -> float | None:
        """The median time from an entry's acceptance here until it was known to be final."""
        return self._phases.commit_ms

    @property
    def committed_s(self) -> float | None:
        """The monotonic time at which the last entry became final; None before the first."""
        return self._phases.final_s

    @property
    def now_ms(self) -> int:
        """The core's time (consensus/clock.py) for reports; it may be ahead of the next tick's."""
        return int((self._core_s + time.monotonic() - self._tick_s) * 1000)

    @property
    def delay_ms(self) -> int:
        """The longest recent delay of this process (consensus/clock.py)."""
        return self._clock.delay_ms

    @property
    def idle(self) -> bool:
        """True when nothing waits to be stepped, written or released."""
        return not (self.inbox or self._filling or self._releasing)

    async def run(self) -> None:
        """Step and release, until cancelled or until something fails."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._step_forever())
                tasks.create_task(self._release_forever())
                tasks.create_task(self._compactor.run(self._disk))
                await self.watch(self._has_caught_up)
                self._clock.forget_delay()
        finally:
            self._disk.shutdown()  # waits for a write that is under way

    def _has_caught_up(self) -> bool:
        """True if this member has executed all that half of the members report as final."""
        applied = self._store.applied_index
        reached = sum(peer.final <= applied for peer in self.status.peers.values())
        return not self._releasing and reached >= len(self.record.members) // 2

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition. It is checked after every step and every release."""
        while not condition():
            await _until_checked(self._awaited, condition)

    async def watch(self, condition: Callable[[], bool]) -> None:
        """Like `until`, for long waits: checked only after ticks, executed entries and events.

        It waits for at least one check. So a loop whose condition stays true cannot block the
        event loop, and with it the member's votes.
        """
        await _until_checked(self._watched, condition)
        while not condition():
            await _until_checked(self._watched, condition)

    def _wake_waiters(self) -> None:
        if self._awaited:
            _wake(self._awaited)
        if self._has_changed:
            self._has_changed = False
            _wake(self._watched)

    # --- stepping ------------------------------------------------------------------------------

    async def _step_forever(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            if self.inbox:
                await asyncio.sleep(0)  # the sockets have their turn first
            else:
                self._set_timer()
                await self.inbox.filled(loop)
            self._step_some()
            if self._filling:
                if not self._releasing and await self._write_inline():
                    await self._release_group()
                else:
                    self._filled.set()
            self._wake_waiters()
            if self._must_wait():
                await self.until(lambda: not self._must_wait())

    def tick_now(self) -> None:
        """Tell the core at once which connections are open."""
        self._next_tick_s = min(self._next_tick_s, time.monotonic())
        self.inbox.wake()

    def _must_wait(self) -> bool:
        """True if the effects of further steps would only pile up in memory."""
        return self.disk_full or len(self._filling.persist) >= GROUP_RECORDS_MAX

    def _set_timer(self) -> None:
        """Schedule the engine's next tick. A timer that fires too early is set again."""
        due_s = self._next_tick_s
        if self._timer is None or self._timer_s > due_s + TICK_S_MIN:
            if self._timer is not None:
                self._timer.cancel()
            loop = asyncio.get_running_loop()
            # uvloop rounds to milliseconds. An early timer would be set again in a busy loop.
            self._timer = loop.call_at(due_s + 0.001, self._on_timer)
            self._timer_s = due_s

    def _on_timer(self) -> None:
        self._timer = None
        if time.monotonic() < self._next_tick_s:
            self._set_timer()
        else:
            self.inbox.wake()

    def _step_some(self) -> None:
        is_routine = not self._tick()
        for event, then in self.inbox.take(STEPS_AT_ONCE_MAX):
            began_s = time.thread_time()
            self._merge(ready := self.core.step(event))
            if then is not None:
                then(ready, time.thread_time() - began_s)
            is_routine &= (ready.progress >= 1 or type(event) is Applied) and not ready.events
        self._status = None
        # An entry's normal steps start no timeout that is shorter than the time to the next tick.
        if is_routine and self._next_tick_s <= self._tick_s + TICK_S_MAX:
            return
        deadline_ms = self.core.deadline_ms()
        due_s = TICK_S_MAX if deadline_ms is None else deadline_ms / 1000 - self._core_s
        pause_s = max(TICK_S_MAX, self.core.quiet_ms() / 1000)
        self._next_tick_s = self._tick_s + min(max(due_s, TICK_S_MIN), pause_s)

    def _tick(self) -> bool:
        """Tell the core the time if a timer is due or its clock is late. True if it was told."""
        now_s = time.monotonic()
        if is_due := now_s >= self._next_tick_s or now_s - self._tick_s >= CLOCK_S_MAX:
            self._tick_s, self._core_s = now_s, self._clock.advance(now_s, self._next_tick_s)
            if self._releasing:  # new messages wait for the disk, or for execution
                self._clock.note_delay(now_s - self._releasing_since_s)
            now_ms = int(self._core_s * 1000)
            wall_ms = int(time.time() * 1000)
            links = self._effects.links()
            tick = Tick(now_ms, wall_ms, self._clock.delay_ms, *links, self.round_trip_ms)
            self._merge(self.core.step(tick))
            self._has_changed = True
        return is_due

    def _merge(self, ready: Ready) -> None:
        if ready.persist or ready.apply:
            self._phases.note(ready)
        self._filling.merge(ready)

    # --- releasing -----------------------------------------------------------------------------

    async def _release_forever(self) -> None:
        while True:
            await self._filled.wait()
            self._filled.clear()
            while not self._releasing and (self._filling or self._compactor.is_due(self._store)):
                await self._release_group()
                self._wake_waiters()

    async def _release_group(self) -> None:
        """Carry out the current group's effects, and start a new group."""
        group, self._filling = self._filling, Ready()
        # the core's state now matches the end of this group exactly
        is_due = self._compactor.is_due(self._store)
        replacement = self.core.durable(self._checkpoints.saved) if is_due else None
        self._releasing, self._releasing_since_s = True, time.monotonic()
        await self._release(group, replacement)
        self._releasing = False

    async def _write_inline(self) -> bool:
        """Write a small group at once if the disk is fast. False if it wasn't written."""
        group = self._filling
        if not self._is_light(group):
            return False
        if group.persist:
            if not self._pace.is_quick:
                return False
            self._send_early(group)
            try:
                await self._write_blocking(group.persist)
            except DiskFull:
                return False  # nothing was written: the other task waits for room
            group.mark_persisted()
        return True

    async def _write_blocking(self, records: list[Record]) -> None:
        """Block the event loop for a write, but only briefly, so that a stall can be reported."""
        write = self._disk.submit(self._write, records)
        try:
            write.exception(timeout=self.limits.sync_stall_s_max)
        except TimeoutError:
            self._releasing = True  # the other task must not write the same group
            try:
                await self._wait_for_disk(asyncio.wrap_future(write))
            finally:
                self._releasing = False
        write.result()

    def _is_light(self, group: Ready) -> bool:
        """True if a group takes so little work that stepping may wait for it."""
        if self.disk_full or group.transfer is not None or group.transferred:
            return False
        if self._compactor.is_busy or self._compactor.is_due(self._store):
            return False
        if len(group.persist) > LIGHT_RECORDS_MAX or len(group.apply) > LIGHT_ENTRIES_MAX:
            return False
        size_bytes = 0
        for record in group.persist:
            if type(record) is EntryRecord:
                size_bytes += len(record.entry.body)
        for entry in group.apply:
            size_bytes += len(entry.body)
        return size_bytes <= LIGHT_BYTES_MAX

    async def _release(self, group: Ready, replacement: list[Record] | None) -> None:
        if group.persist:
            self._send_early(group)
            loop = asyncio.get_running_loop()
            await self._retry_if_disk_full(
                lambda: self._wait_for_disk(
                    loop.run_in_executor(self._disk, self._write, group.persist)
                )
            )
        if replacement is not None:
            saved = self._checkpoints.saved
            await self._wait_for_disk(self._compactor.start_over(replacement, saved, self._disk))
        # Only after the sync: a member that sent a vote and then lost it in a crash could sign the
        # opposite (epochs.md, On disk first).
        if group.send:
            self._effects.send(group.send)
        if group.apply:
            self._clock.begin_execution(time.monotonic())
            await self._execute(group.apply)
            self._clock.end_execution()
        for answer in group.reads:
            executed = self._store.applied_index - self._store.in_entry
            for then in self._pending_reads.pop(answer.token, ()):
                # The leader has confirmed that it leads, but must also have executed up to the read
                # index.
                then(answer.index is not None and executed >= answer.index)
        if group.transfer is not None:
            await self._retry_if_disk_full(
                partial(_call, self._checkpoints.begin_transfer, group.transfer)
            )
            self.inbox.put(TransferBegun(group.transfer[0]))
        if group.transferred:
            await self._retry_if_disk_full(partial(_call, self._checkpoints.end_transfer))
            self.comparison.restored()
            self._begin_next()
            self.inbox.put(Restored(self._store.applied_index))
        if group.apply or group.transferred:
            self._has_changed = True
            self._effects.advanced()
        self._save_state(group.events)
        if self._compactor.is_state_stuck(self._store):
            await self._retry_if_disk_full(partial(_call, self._save_now))
        if group.events:
            self._has_changed = True
            self._effects.publish(group.events)

    def _save_state(self, events: list[Event]) -> None:
        """Save the state that a quorum has certified, in parts, so that a restart is fast."""
        before = self._checkpoints.saved
        stable = [event.index for event in events if isinstance(event, CheckpointStable)]
        if stable:
            self._checkpoints.stable(max(stable))
        else:
            self._checkpoints.continue_saving()
        if self._checkpoints.saved != before:
            self.inbox.put(Saved(self._checkpoints.saved))

    def resume(self) -> None:
        """Do what waited for the disk: save the state, and compact the log."""
        before = self._checkpoints.saved
        self._checkpoints.resume_saving()
        if self._checkpoints.saved != before:
            self.inbox.put(Saved(self._checkpoints.saved))
        if self._compactor.is_due(self._store):
            self._filled.set()

    def _save_now(self) -> None:
        """Save the changes that wait in memory. Raises DiskFull."""
        if self._store.is_fetching_state:
            self._checkpoints.save()
        self.resume()
        if self._compactor.is_state_stuck(self._store):
            raise DiskFull(self._compactor.state_failure)

    def _send_early(self, group: Ready) -> None:
        """Release the effects that depend only on earlier groups, which are already durable."""
        # Only a prefix, so that no message overtakes one that has to wait.
        early = group.take_early()
        if early:
            self._effects.send(early)

    async def _wait_for_disk(self, write: Awaitable[None]) -> None:
        self._pace.begin_wait(time.monotonic())
        try:
            await write
        finally:
            self._pace.end_wait(time.monotonic())

    async def _retry_if_disk_full(self, write: Callable[[], Awaitable[None]]) -> None:
        """Run a write. While the disk is full, retry it and release nothing."""
        while True:
            try:
                await write()
            except DiskFull as error:
                if not self.disk_full:
                    _log.error("disk-full", extra={"detail": str(error)})
                self.disk_full = True
                self.on_disk_full()
                await asyncio.sleep(self.limits.disk_full_retry_s)
            else:
                if self.disk_full:
                    _log.warning("disk-has-room-again")
                self.disk_full = False
                return

    def _write(self, records: list[Record]) -> None:
        began_s = time.perf_counter()
        self._journal.append(records)
        self._journal.sync()
        took_s = time.perf_counter() - began_s
        self._pace.note(took_s)
        self.disk_ms += took_s * 1000
        self._metrics.fsync_seconds.observe(took_s)
        self._metrics.group_records.observe(len(records))

    def serve(self, record: EpochRecord) -> None:
        """Accept only this record's clients, once all entries before its epoch are executed.

        Do not wait for the epoch's first entry: a new client may be the only one that sends
        requests.
        """
        self._next = record
        self._begin_next()

    def _begin_next(self) -> None:
        following = self._next
        store = self._store
        # Within an entry, the members would change their clients and quota at different requests.
        if following is None or store.is_fetching_state or store.in_entry:
            return
        if store.applied_index >= following.start_index:
            self._next = None
            if following.epoch != store.record.epoch:
                store.enter(following)

    def _enter(self, epoch: int) -> None:
        """Tell the store which record the next entry belongs to."""
        if epoch != self._store.record.epoch:
            self._store.enter(self.core.record_of(epoch))

    def _flush_outcomes(self, outcomes: list[Outcome]) -> None:
        """Pass on the outcomes together, so that their replies can share a signature."""
        if outcomes:
            self._metrics.executed.inc(len(outcomes))
            self._effects.executed(tuple(outcomes))
            outcomes.clear()

    async def _execute(self, entries: list[Entry]) -> None:
        """Run entries in order; report back at every checkpoint and at the end.

        Yields to the event loop within an entry too, because a batch can be full of large range
        reads.
        """
        since_s = time.monotonic()
        for later in entries[1:]:
            self._store.look_ahead(later, self.core.record_of(later.header.epoch))
        for entry in entries:
            index = entry.header.index
            self._enter(entry.header.epoch)
            outcomes: list[Outcome] = []
            began_s = time.monotonic()
            batch = decode_batch(entry.body)
            for outcome in self._store.steps(index, batch):
                outcomes.append(outcome)
                if not outcome.duplicate:  # a leader can repeat the requests of other sites
                    self.site_time.charge(outcome.client, time.monotonic() - began_s)
                if time.monotonic() - since_s > self.limits.execute_s_max:
                    self._flush_outcomes(outcomes)
                    await asyncio.sleep(0)
                    since_s = time.monotonic()
                began_s = time.monotonic()
            self._flush_outcomes(outcomes)
            if self.core.is_timing:
                self.inbox.put(Executed(batch.envelopes, self.timing(), self.rtts_ms))
            # First, or the next epoch's quota would decide this on the members that know it.
            state = self._checkpoints.executed(len(entry.body))
            self.comparison.executed(state)
            if self._next is not None:
                self._begin_next()
            if state is not None or entry is entries[-1]:
                has_garbage = self._store.has_garbage
                self.inbox.put(Applied(index, state, self._checkpoints.saved, has_garbage))
            if time.monotonic() - since_s > self.limits.execute_s_max:
                await asyncio.sleep(0)
                since_s = time.monotonic()
