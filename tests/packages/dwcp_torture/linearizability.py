"""Checks by search whether a history of operations is linearizable.

The search needs only what clients saw, not the members' log. The algorithm is that of Wing and
Gong (1993), with Lowe's cache of (placed operations, state) pairs (2017). An operation can come
next if it was called before any remaining operation returned. If no operation fits, the last choice
is undone. An operation that never returned can take effect at any time after its call, or not at
all.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass

STEPS_MAX = 20_000_000


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation. `returned` is None if it is unknown. Equal times count as concurrent."""

    called: int
    returned: int | None
    action: Hashable


Step = Callable[[Hashable, Hashable], tuple[bool, Hashable]]
"""(state, action with its answer) -> (whether the answer fits, the next state)"""


class UndecidedError(Exception):
    """The search took too many steps."""


class _Search:
    """The events of a history as a doubly linked list, which is modified in place."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        events: list[tuple[float, int, int]] = []
        for number, operation in enumerate(operations):
            end = float("inf") if operation.returned is None else float(operation.returned)
            events += [(float(operation.called), 0, number), (end, 1, number)]
        events.sort()
        self.size = len(events)
        self.next = [*range(1, self.size + 1), 0]
        self.before = [self.size, *range(self.size)]
        self.operation = [number for _, _, number in events]
        self.is_call = [kind == 0 for _, kind, _ in events]
        returns = {number: at for at, (_, kind, number) in enumerate(events) if kind == 1}
        self.return_of = [returns[number] for number in self.operation]

    def unlink(self, at: int) -> None:
        """Remove an event from the list."""
        self.next[self.before[at]] = self.next[at]
        self.before[self.next[at]] = self.before[at]

    def relink(self, at: int) -> None:
        """Put a removed event back."""
        self.next[self.before[at]] = at
        self.before[self.next[at]] = at


def linearizable(
    operations: Sequence[Operation], step: Step, initial: Hashable, steps_max: int = STEPS_MAX
) -> bool:
    """True if there is an order that fits all answers.

    Raises UndecidedError after `steps_max` steps.
    """
    search = _Search(operations)
    head = search.size  # the start of the list: its `next` is the first event
    search.next[head] = 0 if search.size else head
    state = initial
    placed = 0
    seen: set[tuple[int, Hashable]] = set()
    choices: list[tuple[int, Hashable]] = []
    at = search.next[head]
    for _ in range(steps_max):
        if search.next[head] == head:
            return True
        if at != head and search.is_call[at]:
            number = search.operation[at]
            fits, after = step(state, operations[number].action)
            key = (placed | 1 << number, after)
            if fits and key not in seen:
                seen.add(key)
                choices.append((at, state))
                state = after
                placed = key[0]
                search.unlink(at)
                search.unlink(search.return_of[at])
                at = search.next[head]
            else:
                at = search.next[at]
            continue
        if not choices:
            return False
        at, state = choices.pop()
        placed ^= 1 << search.operation[at]
        search.relink(search.return_of[at])
        search.relink(at)
        at = search.next[at]
    raise UndecidedError(f"no verdict after {steps_max} steps")


def key_step(state: Hashable, action: Hashable) -> tuple[bool, Hashable]:
    """Apply an action to a key: put sets it, get returns it, delete tells if it existed."""
    assert isinstance(action, tuple), "an action is (kind, value)"
    kind, value = action
    if kind == "put":
        return True, value
    if kind == "get":
        return state == value, state
    return value == (state is not None), None
