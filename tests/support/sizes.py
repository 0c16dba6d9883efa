"""Measures everything that an object keeps alive, to find what grows."""

from __future__ import annotations

import gc
import logging
from asyncio import AbstractEventLoop
from collections import Counter
from types import CodeType, FunctionType, ModuleType

_SHARED = (type, ModuleType, CodeType, AbstractEventLoop, logging.Logger)
"""Through these, everything in the process could be reached."""


def objects_in(*roots: object) -> Counter[str]:
    """Count the objects that these keep alive by type, and the items of containers."""
    counts: Counter[str] = Counter()
    seen: set[int] = set()
    todo = list(roots)
    while todo:
        one = todo.pop()
        if id(one) in seen or isinstance(one, _SHARED):
            continue
        seen.add(id(one))
        counts[type(one).__name__] += 1
        if isinstance(one, dict | list | set | tuple | frozenset):
            counts["items"] += len(one)
        todo += (one.__closure__ or ()) if isinstance(one, FunctionType) else gc.get_referents(one)
    return counts


def growth(before: Counter[str], after: Counter[str], allowed: int) -> dict[str, int]:
    """The types of which there are more than `allowed` more objects than before."""
    return {name: count for name, count in (after - before).items() if count > allowed}
