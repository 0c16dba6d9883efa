"""Schedules the rounds of all reconcile loops, and notices if one hangs.

Each DWCPCluster and DWCPBackup has a loop. In one round, the loop observes its resource, acts, and
says how long to wait until the next round. A change of one of its objects ends that wait early.
The limits below keep one busy loop, or many idle ones, from overloading the operator.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from dwcp_operator.cluster.metrics import OperatorMetrics
from dwcp_operator.kube.api import BACKUP, CLUSTER, ApiError
from dwcp_operator.kube.process.elector import LeaseLostError
from dwcp_operator.plan.backoff import AFTER_ERROR

ROUNDS_MAX: Final = 8
"""The limit for concurrent rounds. It protects the API server after a restart."""
ROUND_S_MAX: Final = 90.0
"""A longer round is cancelled, before it fails the liveness probe of the whole operator."""
WAKES_BURST: Final = 20
WAKE_EVERY_S: Final = 1.0
"""After WAKES_BURST quick wake-ups, changes wake a loop only this often. Otherwise another
controller that keeps undoing our repairs could take all of the operator's time."""
REFUSALS_SHOWN: Final = 4
"""The status shows the API server's refusal once this many rounds in a row have failed."""
IDLE_S_MIN: Final = 1.0
"""A loop that waits this long for its next round counts as idle."""
IDLE_ROUNDS_PER_S: Final = 40
"""The limit for all idle loops together: with 200 clusters, each is checked every 5 s."""

_log = logging.getLogger(__name__)


class Name(NamedTuple):
    """A DWCPCluster or a DWCPBackup."""

    kind: str
    namespace: str
    name: str


class Loop(Protocol):
    """The loop of one resource: a Reconciler."""

    def touch(self) -> None:
        """Read everything in the next round."""

    async def round(self) -> float | None:
        """Run one round. Returns the seconds until the next, or None if the resource is gone."""

    async def report_failure(self, problem: str) -> None:
        """Show in the status that rounds fail."""

    async def close(self) -> None:
        """End its background tasks and connections."""


@dataclass(slots=True)
class _Running:
    """One running loop. `beat` is when its last round ended."""

    beat: float
    versions: int | None = None
    """A hash of the object versions that `notice` last saw."""
    wakes_at: float = -math.inf
    """No event starts a round before this time."""
    woken: asyncio.Event = field(default_factory=asyncio.Event)
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Loops:
    """The running loops. kopf's daemons call `run`, and its event handler calls `notice`."""

    def __init__(
        self, metrics: OperatorMetrics, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._clock = clock
        self._metrics = metrics
        self._counts = {CLUSTER.kind: metrics.clusters, BACKUP.kind: metrics.backups}
        self._slots = asyncio.Semaphore(ROUNDS_MAX)
        self._running: dict[Name, _Running] = {}

    def notice(self, name: Name, versions: Iterable[str]) -> None:
        """Wake a loop if the versions of its objects have changed.

        The loop then reads the objects from the API server. kopf's cached view can lag behind our
        own writes, and the operator would replace a member whose claim seems to be missing.
        """
        running = self._running.get(name)
        if running is None:
            return
        current = hash(frozenset(versions))
        if running.versions != current:
            running.versions = current
            running.woken.set()

    def age_s(self) -> float:
        """Seconds since the slowest loop's last round ended. An API error ends a round too."""
        beats = [running.beat for running in self._running.values()]
        return self._clock() - min(beats) if beats else 0.0

    async def run(self, name: Name, loop: Loop) -> None:
        """Run rounds until the resource is gone. Raises what a round raises, except ApiError."""
        # A recreated resource gets a new daemon while the old one may still be in a round.
        while (previous := self._running.get(name)) is not None:
            previous.woken.set()
            await previous.ended.wait()
        running = _Running(self._clock())
        self._running[name] = running
        self._counts[name.kind].inc()
        try:
            await self._rounds(name, loop, running)
        except LeaseLostError:
            raise
        except Exception as error:
            # Report this only on the resource. Failing the liveness probe would let one bad object
            # stop the loops of all clusters.
            self._metrics.errors.labels(type(error).__name__).inc()
            with suppress(ApiError):
                await loop.report_failure(
                    f"the operator fails on this resource ({type(error).__name__}): see its log"
                )
            raise
        finally:
            try:
                await loop.close()
            finally:
                del self._running[name]
                self._counts[name.kind].dec()
                running.ended.set()

    async def _rounds(self, name: Name, loop: Loop, running: _Running) -> None:
        errors = 0
        while True:
            async with self._slots, asyncio.timeout(ROUND_S_MAX):
                if running.woken.is_set():
                    running.woken.clear()
                    loop.touch()
                delay_s, errors = await self._round(name, loop, errors)
            running.beat = self._clock()
            if delay_s is None:
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(self.spread(delay_s)):
                    await running.woken.wait()
                    # This is a token bucket: each wake-up moves `wakes_at` forward by one step.
                    await asyncio.sleep(max(0.0, running.wakes_at - self._clock()))
                    earliest = self._clock() - WAKES_BURST * WAKE_EVERY_S
                    running.wakes_at = max(running.wakes_at, earliest) + WAKE_EVERY_S

    def spread(self, delay_s: float) -> float:
        """Space out idle rounds, so that their total cost does not grow with the clusters."""
        if delay_s < IDLE_S_MIN:
            return delay_s
        clusters = sum(name.kind == CLUSTER.kind for name in self._running)
        return max(delay_s, clusters / IDLE_ROUNDS_PER_S)

    async def _round(self, name: Name, loop: Loop, errors: int) -> tuple[float | None, int]:
        """Run one round. Returns the delay until the next, and the count of failures in a row."""
        try:
            return await loop.round(), 0
        except ApiError as error:
            reason = error.reason if error.status else "NoAnswer"
            self._metrics.errors.labels(reason[:64]).inc()
            where = f"{name.namespace}/{name.name}"
            _log.warning("round-failed", extra={"cluster": where, "detail": str(error)})
            if error.is_refusal and errors + 1 >= REFUSALS_SHOWN:
                with suppress(ApiError):
                    await loop.report_failure(str(error))
            loop.touch()
            return AFTER_ERROR.wait_s(errors), errors + 1
