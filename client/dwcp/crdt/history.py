"""Shows a document with its conflicts resolved, and records how each one was resolved.

A conflict arises when several authors write to the same path concurrently. `show` asks a strategy
for the value to display. `Resolutions` keeps a limited history, statistics, and a queue of the
conflicts that a person must decide. This module reads no clock: the current time is an argument.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from dwcp.crdt.conflicts import (
    FALLBACK_ERRORS,
    Conflict,
    Custom,
    LastWriteWins,
    Path,
    Strategies,
    Strategy,
    Unresolved,
    conflicts,
)
from dwcp.crdt.document import Document
from dwcp.crdt.values import BadValue, Value

HISTORY_MAX: Final = 1000
QUEUE_MAX: Final = 1000
KNOWN_MAX: Final = 256
"""A limit for custom strategies, which run user code and may be slow. It has two uses:

- `Resolutions` caches at most this many results of custom strategies.
- `show` uses custom strategies for at most this many conflicts in a document. For each conflict
  beyond this limit, `show` displays the last write and records the outcome "failed".
"""

Outcome = Literal["resolved", "failed", "waiting"]


@dataclass(frozen=True, slots=True)
class Resolution:
    """How one conflict was shown.

    `latency_ms` is the time since this replica first saw the conflict.
    """

    document: str
    path: Path
    strategy: str
    outcome: Outcome
    values: int
    latency_ms: int


@dataclass(frozen=True, slots=True)
class StrategyResult:
    """A strategy's result for a conflict."""

    value: Value
    outcome: Outcome


@dataclass(slots=True)
class StrategyStats:
    """How many conflicts a strategy resolved, failed to resolve, or passed on to a person."""

    resolved: int = 0
    failed: int = 0
    waiting: int = 0
    latency_ms_total: int = 0

    @property
    def seen(self) -> int:
        """The number of conflicts that this strategy was asked about."""
        return self.resolved + self.failed + self.waiting

    @property
    def effectiveness(self) -> float:
        """The share of conflicts that were resolved, from 0 to 1. Without conflicts, it is 0."""
        return self.resolved / self.seen if self.seen else 0.0

    @property
    def latency_ms_mean(self) -> float:
        """The mean time until a conflict was resolved, in milliseconds."""
        return self.latency_ms_total / self.resolved if self.resolved else 0.0


@dataclass(slots=True)
class Resolutions:
    """Resolves conflicts with the chosen strategies and keeps a limited history.

    A conflict is counted once, however often it is shown. It is counted again if its values change.
    """

    strategies: Strategies = field(default_factory=Strategies)
    history: deque[Resolution] = field(default_factory=lambda: deque(maxlen=HISTORY_MAX))
    effects: dict[str, StrategyStats] = field(default_factory=dict)
    queue: dict[tuple[str, Path], Conflict] = field(default_factory=dict)
    _known: dict[tuple[str, Path], tuple[tuple[bytes, ...], StrategyResult]] = field(
        default_factory=dict
    )
    _first_seen_ms: dict[tuple[str, Path], int] = field(default_factory=OrderedDict)
    _counted: dict[tuple[str, Path], tuple[bytes, ...]] = field(default_factory=OrderedDict)

    @property
    def conflict_count(self) -> int:
        """The number of conflicts counted so far."""
        return sum(stats.seen for stats in self.effects.values())

    def resolve(self, conflict: Conflict, now_ms: int) -> Value:
        """Return the value to show for a conflict. `now_ms` is the caller's clock, in milliseconds.

        Returns the last write if the strategy fails, or if a person must decide.
        """
        strategy = self.strategies.of(conflict.document, conflict.path)
        answer = self._cached(conflict) or answer_of(strategy, conflict)
        self._count(conflict, strategy.name, answer.outcome, now_ms)
        return answer.value

    def give_up(self, conflict: Conflict, now_ms: int) -> Value:
        """Like `resolve`, but without asking the strategy: return the last write."""
        strategy = self.strategies.of(conflict.document, conflict.path)
        self._count(conflict, strategy.name, "failed", now_ms)
        return LastWriteWins().resolve(conflict)

    def due(self, document: Document) -> Sequence[tuple[Strategy, Conflict]]:
        """Find the conflicts that have a custom strategy, but no cached result.

        Call `answer_of` for each, on any thread, and pass the result to `remember`.
        """
        custom: list[tuple[Strategy, Conflict]] = []
        for conflict in conflicts(document):
            strategy = self.strategies.of(conflict.document, conflict.path)
            if isinstance(strategy, Custom):
                custom.append((strategy, conflict))
            if len(custom) == KNOWN_MAX:
                break
        return [(strategy, conflict) for strategy, conflict in custom if not self._cached(conflict)]

    def remember(self, strategy: Strategy, conflict: Conflict, answer: StrategyResult) -> None:
        """Store the result of `answer_of`."""
        key = (conflict.document, conflict.path)
        if self.strategies.of(*key) is not strategy:
            return  # the strategy was replaced in the meantime
        self._known.pop(key, None)
        self._known[key] = _values(conflict), answer
        while len(self._known) > KNOWN_MAX:
            del self._known[next(iter(self._known))]

    def _cached(self, conflict: Conflict) -> StrategyResult | None:
        known = self._known.get((conflict.document, conflict.path))
        if known is None:
            return None
        values, answer = known
        return answer if values == _values(conflict) else None

    def follow(self, strategies: Strategies) -> None:
        """Replace the strategies and forget all results.

        This also empties the queue. The next `show` queues the conflicts that still need a person.
        """
        self.strategies = strategies
        self.queue.clear()
        self._known.clear()
        self._counted.clear()

    def settled(self, document: str, path: Path) -> None:
        """Forget a conflict that no longer exists."""
        key = (document, path)
        self.queue.pop(key, None)
        self._known.pop(key, None)
        self._first_seen_ms.pop(key, None)
        self._counted.pop(key, None)

    def keep(self, document: str, paths: Collection[Path]) -> None:
        """Forget all conflicts of this document except those at `paths`."""
        counted_paths = [path for name, path in self._counted if name == document]
        for path in counted_paths:
            if path not in paths:
                self.settled(document, path)

    def forget(self, document: str) -> None:
        """Forget the conflicts and the history of a deleted document."""
        self.keep(document, ())
        others = (resolution for resolution in self.history if resolution.document != document)
        self.history = deque(others, HISTORY_MAX)

    def waiting(self) -> list[Conflict]:
        """The conflicts that wait for a person, sorted by document and path."""
        return [self.queue[key] for key in sorted(self.queue)]

    def _count(self, conflict: Conflict, strategy: str, outcome: Outcome, now_ms: int) -> None:
        key = (conflict.document, conflict.path)
        first_ms = self._first_seen_ms.setdefault(key, now_ms)
        if outcome == "waiting":
            self._enqueue(key, conflict)
        values = _values(conflict)
        if self._counted.get(key) == values:
            return
        self._counted[key] = values
        self._trim()
        latency_ms = max(0, now_ms - first_ms)
        stats = self.effects.setdefault(strategy, StrategyStats())
        setattr(stats, outcome, getattr(stats, outcome) + 1)
        if outcome == "resolved":
            stats.latency_ms_total += latency_ms
        self.history.append(
            Resolution(conflict.document, conflict.path, strategy, outcome, len(values), latency_ms)
        )

    def _enqueue(self, key: tuple[str, Path], conflict: Conflict) -> None:
        if key not in self.queue and len(self.queue) >= QUEUE_MAX:
            return
        self.queue[key] = conflict

    def _trim(self) -> None:
        """Forget the oldest conflicts. If one of them is shown later, it is counted as new."""
        for notes in (self._first_seen_ms, self._counted):
            while len(notes) > 10 * HISTORY_MAX:
                del notes[next(iter(notes))]


def answer_of(strategy: Strategy, conflict: Conflict) -> StrategyResult:
    """Run a strategy. Fall back to the last write if it fails, or if a person must decide."""
    try:
        return StrategyResult(strategy.resolve(conflict), "resolved")
    except Unresolved:
        return StrategyResult(LastWriteWins().resolve(conflict), "waiting")
    except (BadValue, *FALLBACK_ERRORS):
        return StrategyResult(LastWriteWins().resolve(conflict), "failed")


def _values(conflict: Conflict) -> tuple[bytes, ...]:
    """Identify a conflict's values, in order, by the hashes of the operations that wrote them."""
    return tuple(candidate.operation for candidate in conflict.candidates)


def show(document: Document, resolutions: Resolutions, now_ms: int) -> Value:
    """Return the document as JSON, with its conflicts resolved.

    A multi-value field (kind "mv") shows all its values, unless a strategy was chosen for it.
    """
    resolved: dict[Any, Value] = {}
    strategies = resolutions.strategies
    paths = set()
    custom_count = 0
    for conflict in conflicts(document):
        paths.add(conflict.path)
        if conflict.kind == "mv" and not strategies.has_choice(document.name, conflict.path):
            continue
        is_custom = isinstance(strategies.of(document.name, conflict.path), Custom)
        if is_custom:
            custom_count += 1
        register = document.find(conflict.path, conflict.kind)
        if is_custom and custom_count > KNOWN_MAX:
            resolved[register] = resolutions.give_up(conflict, now_ms)
        else:
            resolved[register] = resolutions.resolve(conflict, now_ms)
    resolutions.keep(document.name, paths)
    return document.state.root.view(resolved=resolved)


def describe(resolutions: Resolutions, readable: Callable[[str], bool]) -> dict[str, Any]:
    """Return the queue, the history and the statistics as JSON.

    Leaves out documents for which `readable` returns False.
    """
    return {
        "waiting": [
            {
                "document": conflict.document,
                "path": list(conflict.path),
                "base": conflict.base,
                "values": [
                    {
                        "value": candidate.value,
                        "client": candidate.client,
                        "author": candidate.author.hex(),
                        "operation": candidate.operation.hex(),
                    }
                    for candidate in conflict.candidates
                ],
            }
            for conflict in resolutions.waiting()
            if readable(conflict.document)
        ],
        "history": [
            {
                "document": resolution.document,
                "path": list(resolution.path),
                "strategy": resolution.strategy,
                "outcome": resolution.outcome,
                "values": resolution.values,
                "latencyMs": resolution.latency_ms,
            }
            for resolution in resolutions.history
            if readable(resolution.document)
        ],
        "strategies": {
            name: {
                "seen": stats.seen,
                "resolved": stats.resolved,
                "failed": stats.failed,
                "waiting": stats.waiting,
                "effectiveness": stats.effectiveness,
                "latencyMsMean": stats.latency_ms_mean,
            }
            for name, stats in sorted(resolutions.effects.items())
        },
    }
