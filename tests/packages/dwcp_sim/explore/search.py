"""Searches all orders in which messages can reach the real engine, up to a limit.

There are two kinds of search, and both use engines.py:

- `search_all_orders`: each message that was ever sent can arrive at any time, repeatedly or never.
  This includes every loss, delay, reordering and repetition. A state of the cluster consists of
  the states of its members.
- `search_delay_bounded`: whole runs over two epochs, with messages in the order in which they were
  sent and a limited number of disturbances. A disturbance is a lost message, one that arrives after
  all others, or a crash (Emmi, Qadeer and Rakamaric 2011).

A lying member is either a set of messages that can arrive at any time, or two engines with the same
key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Generic, TypeVar

from dwcp_sim.explore.engines import Engines, Restart
from dwcp_sim.explore.invariants import EngineSummary, violated_invariant

State = tuple[int, ...]
"""The state of the cluster: the number of each engine's state."""
Transition = tuple[str | int, ...]
"""How one state was reached from another: inputs by number, or descriptions."""
Node = TypeVar("Node")


@dataclass(frozen=True, slots=True)
class Bound:
    """The limits of a search: steps in a row, states, and disturbances."""

    depth_max: int
    states_max: int
    delays_max: int = 0


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of a search. `violation` is empty if no guarantee was broken.

    - `exhausted`: everything within the limits was searched.
    - `complete`: there is nothing beyond the limits.
    - `states` and `transitions`: of the whole cluster
    - `member_states` and `steps`: of single engines
    """

    scene: str
    exhausted: bool
    complete: bool
    states: int
    transitions: int
    depth: int
    member_states: int
    steps: int
    messages: int
    epochs: int
    final: int
    bound: Bound
    violation: str
    trace: tuple[str, ...]


@dataclass(slots=True)
class SearchCluster:
    """The cluster at the start of a search. The first `honest` engines are those of honest members.

    - `members`: the member of each engine. A lying member can have two engines, at the end.
    - `anytime`: a bit mask of inputs that can arrive at any time
    - `lies`: the states of a liar's stopped engines, which its SEAL can still show
    - `must_not_end`: only lying members want to end the epoch, so it must not end.
    - `must_elect`: it must be possible to elect a leader of a later term.
    - `script`: the inputs of a whole run. Each group follows when all messages have arrived.
    """

    name: str
    engines: Engines
    members: tuple[int, ...]
    honest: int
    start: State
    anytime: int = 0
    lies: tuple[EngineSummary, ...] = ()
    liar: int | None = None
    must_not_end: bool = False
    script: tuple[tuple[int, ...], ...] = ()
    must_elect: bool = False


def bits(mask: int) -> Iterator[int]:
    """The numbers of the bits that are set."""
    while mask:
        low = mask & -mask
        yield low.bit_length() - 1
        mask ^= low


class InvariantChecker:
    """Checks the guarantees of all members together. Each combination is checked only once."""

    def __init__(self, cluster: SearchCluster) -> None:
        self.epochs = 1
        self.final = 0
        self._cluster = cluster
        self._epoch = cluster.engines.known[cluster.start[0]].summary.epoch
        self._judged: dict[State, str] = {}
        self._summaries: dict[EngineSummary, int] = {}
        self._of_state: dict[int, int] = {}

    def __call__(self, state: State) -> str:
        """Return the broken guarantee in a state of the cluster, or an empty string."""
        key = tuple(map(self._summary_number, state))
        violation = self._judged.get(key)
        if violation is None:
            violation = self._judged[key] = self._judge(state)
        return violation

    def _judge(self, state: State) -> str:
        engines = self._cluster.engines
        honest = self._cluster.honest
        summaries = [engines.known[one].summary for one in state]
        for one in summaries[:honest]:
            self.epochs = max(self.epochs, one.epoch + 1)
            self.final = max(self.final, len(one.executed))
        ended = any(one.sealed or one.epoch > self._epoch for one in summaries[:honest])
        if self._cluster.must_not_end and ended:
            return "validity: an epoch ended, and no honest member had asked for it"
        lies = (*summaries[honest:], *self._cluster.lies)
        return violated_invariant(engines.n, summaries[:honest], lies, self._cluster.liar)

    def _summary_number(self, state: int) -> int:
        number = self._of_state.get(state)
        if number is None:
            summary = self._cluster.engines.known[state].summary
            number = self._of_state[state] = self._summaries.setdefault(
                summary, len(self._summaries)
            )
        return number


class Search(Generic[Node]):
    """The states found so far, how each was reached, and the broken guarantee, if any."""

    def __init__(self, cluster: SearchCluster, bound: Bound, first: Node) -> None:
        self.cluster = cluster
        self.bound = bound
        self.judge = InvariantChecker(cluster)
        self.predecessors: dict[Node, tuple[Node | None, Transition]] = {first: (None, ())}
        self.transitions = 0
        self.depth = 0
        self.violation = self.judge(cluster.start)
        self.trace: tuple[str, ...] = ()

    def visit(self, node: Node, state: State, before: Node, how: Transition, wrong: str) -> bool:
        """Record a transition. Returns True if it leads to a new state."""
        self.transitions += 1
        fresh = node not in self.predecessors
        if fresh:
            self.predecessors[node] = (before, how)
        if wrong or fresh:
            self.violation = wrong or self.judge(state)
        if self.violation:
            self.trace = (*self._path(before), *self._describe_steps(how))
        return fresh

    def full(self) -> bool:
        """True if the maximum number of states is reached."""
        return len(self.predecessors) >= self.bound.states_max

    def broken(self) -> bool:
        """True if a guarantee was broken, so that the search can stop."""
        return bool(self.violation)

    def explored(self, *, exhausted: bool, complete: bool = False) -> SearchResult:
        """Return the result of the search."""
        engines = self.cluster.engines
        return SearchResult(
            scene=self.cluster.name,
            exhausted=exhausted and not self.violation,
            complete=complete and not self.violation,
            states=len(self.predecessors),
            transitions=self.transitions,
            depth=self.depth,
            member_states=len(engines.known),
            steps=engines.steps,
            messages=len(engines.causes),
            epochs=self.judge.epochs,
            final=self.judge.final,
            bound=self.bound,
            violation=self.violation,
            trace=self.trace,
        )

    def _describe_steps(self, how: Transition) -> list[str]:
        describe = self.cluster.engines.describe
        return [describe(one) if isinstance(one, int) else one for one in how]

    def _path(self, node: Node) -> tuple[str, ...]:
        steps: list[str] = []
        at: Node | None = node
        while at is not None:
            at, how = self.predecessors[at]
            if at is not None:
                steps += reversed(self._describe_steps(how))
        return tuple(reversed(steps))


@dataclass(frozen=True, slots=True)
class VisibleSteps:
    """The next steps of a member. Each is some invisible inputs, followed by a visible one.

    An input is invisible if other members cannot notice its effect. Its order then does not matter,
    because everything that was sent can still arrive later. This greatly reduces the search.
    """

    shown: tuple[tuple[int, tuple[int, ...]], ...]
    broken: str = ""
    path: tuple[int, ...] = ()


class VisibleStepCache:
    """The visible steps of single engines. Each is computed once."""

    def __init__(self, cluster: SearchCluster) -> None:
        self.cluster = cluster
        self._cache: dict[tuple[int, int], VisibleSteps] = {}
        self._without_effect: dict[int, int] = {}

    def of(self, state: int, sent: int, *, honest: bool) -> VisibleSteps:
        """Return the possible next steps of an engine, given the messages that can reach it."""
        key = (state, sent & ~self._without_effect.get(state, 0))
        steps = self._cache.get(key)
        if steps is None:
            steps = self._cache[key] = self._visible_steps(state, sent, honest=honest)
        return steps

    def _visible_steps(self, first: int, sent: int, *, honest: bool) -> VisibleSteps:
        engines = self.cluster.engines
        shown: dict[int, tuple[int, ...]] = {}
        paths: dict[int, tuple[int, ...]] = {first: ()}
        todo = [first]
        for state in todo:
            for number in bits(sent & ~self._without_effect.get(state, 0)):
                effect = engines.step(state, number)
                path = (*paths[state], number)
                if effect.broken and honest:
                    return VisibleSteps((), effect.broken, path)
                if effect.state == state:
                    self._without_effect[state] = self._without_effect.get(state, 0) | 1 << number
                    continue
                if self._is_visible(state, effect.state):
                    shown.setdefault(effect.state, path)
                elif effect.state not in paths:
                    paths[effect.state] = path
                    todo.append(effect.state)
        return VisibleSteps(tuple(self._needed(shown, sent)))

    def _needed(
        self, shown: dict[int, tuple[int, ...]], sent: int
    ) -> list[tuple[int, tuple[int, ...]]]:
        """Keep only the states from which the others can still be reached by invisible inputs."""
        engines = self.cluster.engines
        later = set[int]()
        for state, path in shown.items():
            for number in bits(sent & ~self._without_effect.get(state, 0)):
                after = engines.step(state, number).state
                if after == state:
                    self._without_effect[state] = self._without_effect.get(state, 0) | 1 << number
                elif len(shown.get(after, ())) > len(path) and not self._is_visible(state, after):
                    later.add(after)
        return [(state, path) for state, path in shown.items() if state not in later]

    def _is_visible(self, state: int, after: int) -> bool:
        """True if other members can notice a difference between two states."""
        known = self.cluster.engines.known[state]
        then = self.cluster.engines.known[after]
        return then.sent != known.sent or then.summary != known.summary


def search_all_orders(
    cluster: SearchCluster, bound: Bound, stop: Callable[[], bool] = lambda: False
) -> SearchResult:
    """Search all states, breadth first, so that a violation is found with the fewest steps."""
    search: Search[State] = Search(cluster, bound, cluster.start)
    cache = VisibleStepCache(cluster)
    frontier = [cluster.start]
    while frontier and not search.broken() and search.depth < bound.depth_max:
        search.depth += 1
        following: list[State] = []
        for state in frontier:
            if search.broken() or search.full() or stop():
                return search.explored(exhausted=False)
            for new, path, wrong in _visible_steps(cache, state):
                if search.visit(new, new, state, path, wrong):
                    following.append(new)
                if search.broken():
                    break
        frontier = following
    if cluster.must_elect and not frontier and not search.broken() and not _has_elected(cluster):
        search.violation = "liveness: nobody can be elected, and nobody is at fault"
    return search.explored(exhausted=True, complete=not frontier)


def _has_elected(cluster: SearchCluster) -> bool:
    """True if the search reached a state in which a member leads a term after the first."""
    cores = (cluster.engines.engine(state)._core for state in range(len(cluster.engines.known)))
    return any(
        core.phase.active and core.view.number > 1 and core.view.primary == core.me
        for core in cores
    )


def _visible_steps(
    cache: VisibleStepCache, state: State
) -> Iterator[tuple[State, tuple[int, ...], str]]:
    """All next states, with the inputs that lead there and the broken guarantee, if any."""
    cluster = cache.cluster
    sent = cluster.anytime
    for one in state:
        sent |= cluster.engines.known[one].sent
    for at, one in enumerate(state):
        here = sent & cluster.engines.inputs_for[cluster.members[at]]
        steps = cache.of(one, here, honest=at < cluster.honest)
        if steps.broken:
            yield state, steps.path, steps.broken
        for after, path in steps.shown:
            yield (*state[:at], after, *state[at + 1 :]), path, ""


@dataclass(frozen=True, slots=True)
class Run:
    """A state of a whole run: engines, messages in transit, position in the script, delays."""

    state: State
    queue: tuple[int, ...]
    at: int
    delays: int


def search_delay_bounded(
    cluster: SearchCluster, bound: Bound, stop: Callable[[], bool] = lambda: False
) -> SearchResult:
    """Search all whole runs with a limited number of disturbances."""
    first = Run(cluster.start, (), 0, 0)
    search: Search[Run] = Search(cluster, bound, first)
    stack = [(first, 0)]
    while stack and not search.broken():
        if search.full() or stop():
            return search.explored(exhausted=False)
        run, depth = stack.pop()
        search.depth = max(search.depth, depth)
        for new, how, wrong in _successors(cluster, run, bound.delays_max):
            if search.visit(new, new.state, run, how, wrong):
                stack.append((new, depth + 1))
            if search.broken():
                break
    return search.explored(exhausted=not stack)


def _successors(
    cluster: SearchCluster, run: Run, delays_max: int
) -> Iterator[tuple[Run, Transition, str]]:
    """All possible next states of a run."""
    if not run.queue:
        if run.at < len(cluster.script):
            yield Run(run.state, cluster.script[run.at], run.at + 1, run.delays), ("and then",), ""
        return
    head, *rest = run.queue
    state, sent, wrong = deliver_input(cluster, run.state, head)
    yield Run(state, (*rest, *sent), run.at, run.delays), (head,), wrong
    if run.delays >= delays_max:
        return
    description = cluster.engines.describe(head)
    yield Run(run.state, tuple(rest), run.at, run.delays + 1), (f"lost: {description}",), ""
    if rest:
        yield (
            Run(run.state, (*rest, head), run.at, run.delays + 1),
            (f"overtaken: {description}",),
            "",
        )
    target = cluster.engines.targets[head]
    if cluster.engines.restartable and target in cluster.members[: cluster.honest]:
        crash = cluster.engines.cause(target, Restart())
        state, sent, wrong = deliver_input(cluster, run.state, crash)
        if state != run.state:
            yield Run(state, (*run.queue, *sent), run.at, run.delays + 1), (crash,), wrong


def deliver_input(
    cluster: SearchCluster, state: State, number: int
) -> tuple[State, list[int], str]:
    """Deliver an input to its member. If the member is a liar with two engines, both receive it."""
    after = list(state)
    wrong = ""
    sent: list[int] = []
    for at, member in enumerate(cluster.members):
        if member == cluster.engines.targets[number]:
            effect = cluster.engines.step(state[at], number)
            after[at] = effect.state
            sent += effect.sent
            wrong = wrong or (effect.broken if at < cluster.honest else "")
    return tuple(after), sent, wrong
