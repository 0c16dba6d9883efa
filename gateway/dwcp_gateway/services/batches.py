"""Reads a stream's requests in batches, so that they can share a round trip to the replicas."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import Final, TypeVar

from google.protobuf.message import Message

BATCH_REQUESTS_MAX: Final = 500
BATCH_BYTES: Final = 1024 * 1024

_Request = TypeVar("_Request", bound=Message)
_Answer = TypeVar("_Answer")


async def batches(requests: AsyncIterator[_Request]) -> AsyncGenerator[list[_Request], None]:
    """The requests that have arrived since the last batch, in order. Never waits for more.

    An error of `requests` is raised after the requests that came before it.
    """
    waiting: list[_Request] = []
    size_bytes = 0
    arrived, taken = asyncio.Event(), asyncio.Event()

    async def read() -> None:
        nonlocal size_bytes
        try:
            async for request in requests:
                waiting.append(request)
                size_bytes += request.ByteSize()
                arrived.set()
                if len(waiting) >= BATCH_REQUESTS_MAX or size_bytes >= BATCH_BYTES:
                    taken.clear()
                    await taken.wait()
        finally:
            arrived.set()

    reading = asyncio.create_task(read())
    try:
        while waiting or not reading.done():
            await arrived.wait()
            arrived.clear()
            batch, waiting, size_bytes = waiting, [], 0
            taken.set()
            if batch:
                yield batch
        reading.result()
    finally:
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)


async def pipelined(
    requests: AsyncIterator[_Request], answer: Callable[[_Request], Awaitable[_Answer]]
) -> AsyncGenerator[_Answer, None]:
    """Start each request when it arrives, and yield the answers in order. Two batches may run."""
    running: deque[asyncio.Future[_Answer]] = deque()

    async def start() -> AsyncIterator[_Request]:
        async for request in requests:
            running.append(asyncio.ensure_future(answer(request)))
            yield request

    try:
        async with aclosing(batches(start())) as arriving:
            async for batch in arriving:
                for _ in batch:
                    yield await running.popleft()
    finally:
        for task in running:
            task.cancel()
