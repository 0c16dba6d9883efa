"""Runs one worker per cluster. Events wake it, and health checks detect if it hangs."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Final, Protocol

from prometheus_client import Gauge

from dwcp_operator.cluster.metrics import OperatorMetrics
from dwcp_operator.kube.api import ApiError, Kind, KubeApi

ROUNDS_MAX: Final = 8
"""The limit for concurrent rounds. It protects the API server after a restart."""
ERROR_S_MIN: Final = 0.5
ERROR_S_MAX: Final = 10.0
LIST_EVERY_S: Final = 30.0
IDLE_S_MIN: Final = 1.0
"""A loop that waits this long for its next round counts as idle."""
IDLE_ROUNDS_PER_S: Final = 40
"""The limit for all idle loops together: with 200 clusters, each is checked every 5 s. Events and
running changes are not limited."""

_log = logging.getLogger(__name__)

Name = tuple[str, str]
"""Namespace and name of a resource."""


class Loop(Protocol):
    """The loop of one resource: a Reconciler."""

    def touch(self) -> None:
        """Read everything in the next round."""
        ...

    async def round(self) -> float | None:
        """One round; seconds until the next, or None when the resource is gone."""
        ...

    async def close(self) -> None:
        """End its background tasks and connections."""
        ...


class _Worker:
    """The event that wakes a cluster's loop, and the time at which its last round ended."""

    def __init__(self, now: float) -> None:
        self.woken = asyncio.Event()
        self.beat = now

    async def pause(self, seconds: float) -> bool:
        """Wait until woken or timed out. True if woken."""
        try:
            async with asyncio.timeout(seconds):
                await self.woken.wait()
        except TimeoutError:
            return False
        finally:
            self.woken.clear()
        return True


class Dispatcher:
    """Runs a loop per resource, as long as the resource exists."""

    def __init__(
        self,
        tasks: asyncio.TaskGroup,
        make: Callable[[str, str], Loop],
        metrics: OperatorMetrics,
        clock: Callable[[], float] = time.monotonic,
        count: Gauge | None = None,
    ) -> None:
        self._clock = clock
        self._tasks = tasks
        self._make = make
        self._metrics = metrics
        self._count = count or metrics.clusters
        self._slots = asyncio.Semaphore(ROUNDS_MAX)
        self._workers: dict[Name, _Worker] = {}
        self._lister = self._clock()

    def wake(self, namespace: str, name: str) -> None:
        """Start a round, because this resource or one of its objects has changed."""
        worker = self._workers.get((namespace, name))
        if worker is not None:
            worker.woken.set()
            return
        self._workers[namespace, name] = worker = _Worker(self._clock())
        self._count.set(len(self._workers))
        self._tasks.create_task(self._work((namespace, name), worker))

    def age_s(self) -> float:
        """Seconds since the slowest worker's last round ended, with or without an error."""
        beats = [self._lister + LIST_EVERY_S, *(w.beat for w in self._workers.values())]
        return max(0.0, self._clock() - min(beats))

    async def list_forever(self, api: KubeApi, kind: Kind, namespaces: tuple[str, ...]) -> None:
        """Find resources for which no event has arrived."""
        while True:
            try:
                for namespace in namespaces or (None,):
                    for resource in await api.list(kind, namespace):
                        self._find(resource["metadata"]["namespace"], resource["metadata"]["name"])
            except ApiError as error:
                _log.warning("list-failed", extra={"detail": str(error)})
            self._lister = self._clock()
            await asyncio.sleep(LIST_EVERY_S)

    def _find(self, namespace: str, name: str) -> None:
        if (namespace, name) not in self._workers:
            self.wake(namespace, name)

    async def _work(self, name: Name, worker: _Worker) -> None:
        reconciler, gone, errors = self._make(*name), 0, 0
        while gone < 2:
            delay_s, errors = await self._round(name, reconciler, errors)
            worker.beat = self._clock()
            if delay_s is None:
                # Deleted or recreated. A new resource with the same name starts from scratch.
                await reconciler.close()
                reconciler, gone = self._make(*name), gone + 1
                continue
            gone = 0
            if await worker.pause(self._spread(delay_s)):
                reconciler.touch()
        del self._workers[name]
        self._count.set(len(self._workers))
        if worker.woken.is_set():
            self.wake(*name)

    def _spread(self, delay_s: float) -> float:
        """Space out idle rounds, so that their total cost does not grow with the clusters."""
        if delay_s < IDLE_S_MIN:
            return delay_s
        return max(delay_s, len(self._workers) / IDLE_ROUNDS_PER_S)

    async def _round(self, name: Name, reconciler: Loop, errors: int) -> tuple[float | None, int]:
        """Run one round. Returns the delay until the next, and the count of failures in a row."""
        async with self._slots:
            try:
                return await reconciler.round(), 0
            except ApiError as error:
                reason = error.reason if error.status else "NoAnswer"
                self._metrics.errors.labels(reason[:64]).inc()
                where = "/".join(name)
                _log.warning("round-failed", extra={"cluster": where, "detail": str(error)})
                reconciler.touch()
                return min(ERROR_S_MIN * 2 ** min(errors, 6), ERROR_S_MAX), errors + 1
