"""A quiet server frees its reference cycles."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from dwcp_runtime.server import garbage_collection
from support.wait import until


class Cycle:
    def __init__(self) -> None:
        self.itself = self


async def test_an_old_cycle_is_freed_without_new_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage_collection, "COLLECT_EVERY_S", 0.01)
    monkeypatch.setattr(garbage_collection, "SMALL_HEAP_BLOCKS", 10**9)  # that of all tests
    cycle = Cycle()
    reference = weakref.ref(cycle)
    gc.collect()
    del cycle
    collecting = asyncio.create_task(garbage_collection.collect_periodically())
    await until(lambda: reference() is None, what="the cycle is freed")
    collecting.cancel()
