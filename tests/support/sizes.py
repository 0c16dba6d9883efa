"""Measures everything that an object keeps alive, to find what grows."""

from __future__ import annotations

import gc
import logging
from asyncio import AbstractEventLoop
from collections import Counter, deque
from types import CodeType, FunctionType, ModuleType

_SHARED = (type, ModuleType, CodeType, AbstractEventLoop, logging.Logger)
"""Through these, everything in the process could be reached."""


def objects_in(*roots: object, without: tuple[type, ...] = ()) -> Counter[str]:
    """Count the objects that these keep alive, and the items of containers.

    Each counts for the class of DWCP that holds it. `without` are types that are left out with all
    their content, because they have their own limit.
    """
    counts: Counter[str] = Counter()
    seen: set[int] = set()
    todo = deque((root, "") for root in roots)
    while todo:
        one, owner = todo.popleft()
        # Floats count only as items. A histogram's buckets share one 0.0 until they are first used.
        if id(one) in seen or isinstance(one, (float, *_SHARED, *without)):
            continue
        seen.add(id(one))
        kind = type(one)
        counts[f"{owner}: {kind.__name__}"] += 1
        if isinstance(one, dict | list | set | tuple | frozenset | deque):
            counts[f"{owner}: items"] += len(one)
        elif str(kind.__module__).startswith("dwcp"):
            owner = kind.__name__
        held = (one.__closure__ or ()) if isinstance(one, FunctionType) else gc.get_referents(one)
        todo.extend((part, owner) for part in held)
    return counts


def growth(before: Counter[str], after: Counter[str], allowed: int) -> dict[str, int]:
    """The types of which there are more than `allowed` more objects than before."""
    return {name: count for name, count in (after - before).items() if count > allowed}
