"""Polls the members' status, and sends it to the connected browsers."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Final, Protocol

import aiohttp
import msgspec
from msgspec import Struct

from dwcp._net.fetch_status import ASK_S_MAX, NoReportError, ask
from dwcp._net.http import open_session
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.records import EpochRecord, Member
from dwcp.wire.status import StatusView
from dwcp_console.overview import (
    Event,
    Observation,
    Overview,
    changes,
    epoch_began,
    fill_gaps,
    overview,
    view_name,
)

POLL_S: Final = 0.5
"""The polling interval while a browser is connected."""
IDLE_POLL_S: Final = 5.0
EVENTS_MAX: Final = 200
EPOCHS_MAX: Final = 10
"""The number of earlier epochs to show. Their start times are unknown."""
SAMPLES_MAX: Final = 240

Status = Callable[[], Awaitable[Mapping[str, Any]]]
"""The status of the cluster's resource, as its operator wrote it. Empty if there is none."""


class Epochs(Protocol):
    """A cluster's verified records, as a client's driver has them."""

    @property
    def genesis(self) -> EpochRecord:
        """The first record."""

    @property
    def record(self) -> EpochRecord:
        """The newest record."""

    @property
    def chain(self) -> RecordChain:
        """The records that are kept."""

    def heard_of(self, epoch: int) -> None:
        """Fetch the records up to this epoch soon."""


class Sample(Struct, frozen=True, rename="camel"):
    """Throughput since the previous sample, and commit latency."""

    at_ms: int
    writes_per_s: float
    commit_ms: float | None


class Update(Struct, frozen=True, rename="camel"):
    """Everything that the overview page shows."""

    at_ms: int
    overview: Overview
    samples: tuple[Sample, ...]
    events: tuple[Event, ...]
    conditions: tuple[dict[str, Any], ...]
    mode_reason: str


class Monitor:
    """Polls one cluster twice a second while somebody watches."""

    def __init__(self, cluster: Epochs, status: Status) -> None:
        self.cluster = cluster
        self._status = status
        self._reports: dict[str, StatusView] = {}
        self._last_contact_s: dict[str, float] = {}
        self._last: Overview | None = None
        self._last_s = 0.0
        self._events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self._samples: deque[Sample] = deque(maxlen=SAMPLES_MAX)
        self._watchers = 0
        self._wake = asyncio.Event()
        self._next_update: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.newest: bytes | None = None
        """The newest Update, as JSON."""

    async def run(self) -> None:
        """Poll the members until cancelled."""
        timeout = aiohttp.ClientTimeout(total=ASK_S_MAX)
        async with open_session(timeout=timeout) as http:
            while True:
                self._wake.clear()
                began_s = time.monotonic()
                await self._poll(http)
                pause_s = (POLL_S if self._watchers else IDLE_POLL_S) - time.monotonic() + began_s
                with suppress(TimeoutError):
                    async with asyncio.timeout(max(0.05, pause_s)):
                        await self._wake.wait()

    async def watch(self) -> AsyncIterator[bytes]:
        """The newest Update, then each later one."""
        self._watchers += 1
        self._wake.set()
        try:
            if self.newest is not None:
                yield self.newest
            while True:
                yield await asyncio.shield(self._next_update)
        finally:
            self._watchers -= 1

    # --- helpers -------------------------------------------------------------------------------

    async def _poll(self, http: aiohttp.ClientSession) -> None:
        record = self.cluster.record
        for name in self._reports.keys() - {member.name for member in record.members}:
            del self._reports[name], self._last_contact_s[name]
        observations = await asyncio.gather(
            *(self._observe(http, member) for member in record.members)
        )
        current = overview(
            record, {m.name: s for m, s in zip(record.members, observations, strict=True)}
        )
        if (current.agreed.epoch or 0) > record.epoch:
            self.cluster.heard_of(current.agreed.epoch or 0)
        self._remember(current)
        status = await self._status()
        update = Update(
            at_ms=_now_ms(),
            overview=current,
            samples=tuple(self._samples),
            events=tuple(self._events),
            conditions=tuple(status.get("conditions", ())),
            mode_reason=status.get("modeReason", "") or _mode_reason(current),
        )
        self.newest = msgspec.json.encode(update)
        self._next_update.set_result(self.newest)
        self._next_update = asyncio.get_running_loop().create_future()

    async def _observe(self, http: aiohttp.ClientSession, member: Member) -> Observation:
        problem = None
        try:
            self._reports[member.name] = await ask(http, self.cluster.genesis, member)
            self._last_contact_s[member.name] = time.monotonic()
        except NoReportError as error:
            problem = str(error)
        contact_s = self._last_contact_s.get(member.name)
        age_ms = None if contact_s is None else int((time.monotonic() - contact_s) * 1000)
        return Observation(self._reports.get(member.name), age_ms, problem)

    def _remember(self, current: Overview) -> None:
        """Add to the timeline and to the samples."""
        now_s, at_ms, before = time.monotonic(), _now_ms(), self._last
        current = fill_gaps(before, current)
        if before is None:
            for record in self.cluster.chain.records[-EPOCHS_MAX:]:
                count = len(record.members)
                self._events.append(epoch_began(record.epoch, record.protocol, count, None))
            self._events.append(Event(at_ms, "view", _first_event_text(current)))
        else:
            self._events.extend(changes(before, current, at_ms))
            written = current.agreed.revision - before.agreed.revision
            rate = max(0, written) / (now_s - self._last_s) if before.agreed.revision else 0.0
            commit_ms = current.agreed.commit_ms if written > 0 else None
            self._samples.append(Sample(at_ms, round(rate, 1), commit_ms))
        self._last, self._last_s = current, now_s


def _first_event_text(current: Overview) -> str:
    agreed = current.agreed
    if agreed.leader is None:
        return "This console started; the members do not agree on a leader"
    where = f"epoch {agreed.epoch}, {view_name(current)} {agreed.view}"
    return f"This console started; {agreed.leader} leads in {where}"


def _mode_reason(current: Overview) -> str:
    if current.agreed.mode is None:
        return ""
    rtt_us = current.agreed.rtt_us
    measured = "" if rtt_us is None else f": {rtt_us / 1000:.1f} ms to a quorum"
    return f"{current.agreed.mode}{measured}"


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
