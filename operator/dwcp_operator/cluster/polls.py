"""Asks other sites in the background, so that a slow or hostile one cannot slow down the rounds."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Container, Hashable, Mapping
from typing import Final, Generic, TypeVar

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")

PATIENCE_S: Final = 0.2
FIRST_PATIENCE_S: Final = 3.0
"""For the first call, which is the only one of a command such as `dwcp status`."""
REST_S: Final = 5.0
"""The time between two questions whose answer nobody waits for."""

_log = logging.getLogger(__name__)


class Polls(Generic[K, V]):
    """At most one running question for each key, and its latest answer."""

    def __init__(self, every_s: float, first_patience_s: float = FIRST_PATIENCE_S) -> None:
        self._every_s = every_s
        self._patience_s = first_patience_s
        self._asked: dict[K, tuple[asyncio.Task[None], float]] = {}
        self._answers: dict[K, tuple[V, float]] = {}

    async def ask(
        self, questions: Mapping[K, Callable[[], Awaitable[V]]], resting: Container[K] = ()
    ) -> dict[K, tuple[V, float]]:
        """The latest answers, each with the seconds since its question. Forgets other keys.

        The keys in `resting` are asked only every REST_S.
        """
        for key in self._asked.keys() - questions.keys():
            self._asked.pop(key)[0].cancel()
            self._answers.pop(key, None)
        started = []
        for key, question in questions.items():
            last = self._asked.get(key)
            now_s = time.monotonic()
            every_s = REST_S if key in resting else self._every_s
            if last is None or (last[0].done() and now_s - last[1] >= every_s):
                started.append(task := asyncio.create_task(self._ask(key, question, now_s)))
                self._asked[key] = (task, now_s)
        if started:
            await asyncio.wait(started, timeout=self._patience_s)
            self._patience_s = PATIENCE_S
        return {key: (one, time.monotonic() - at_s) for key, (one, at_s) in self._answers.items()}

    def wait_longer(self, patience_s: float) -> None:
        """Wait at least this long for the next questions, because old answers would mislead."""
        self._patience_s = max(self._patience_s, patience_s)

    async def _ask(self, key: K, question: Callable[[], Awaitable[V]], asked_s: float) -> None:
        try:
            self._answers[key] = (await question(), asked_s)
        except Exception:  # noqa: BLE001 - one site's answer must not fail every round
            _log.exception("question-failed")
            self._answers.pop(key, None)

    async def close(self) -> None:
        """Cancel the running questions."""
        tasks = [task for task, _ in self._asked.values()]
        await self.ask({})
        await asyncio.gather(*tasks, return_exceptions=True)
