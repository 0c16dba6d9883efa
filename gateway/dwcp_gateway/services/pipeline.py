"""Reads a stream's requests ahead, so that they can share a round trip to the replicas."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from google.protobuf.message import Message

from dwcp_gateway.auth.rights import Rights

AHEAD_MAX: Final = 500
"""The limit for the running requests of one stream.

It is more than one batch to the replicas holds, so a stream can always fill a batch.
"""
SMALL_BYTES_MAX: Final = 2048
"""After a larger request, reading stops until it is answered. This limits a stream's memory."""
CALLER_AHEAD_MAX: Final = 8192
"""The limit for all streams of one caller. Above it, each stream runs one request at a time."""

_Request = TypeVar("_Request", bound=Message)
_Result = TypeVar("_Result")
_Start = Callable[[_Request], Coroutine[Any, Any, _Result]]
_ahead = WeakValueDictionary[str, set[asyncio.Task[Any]]]()
"""The running requests of each caller, by user name or address."""


async def pipelined(
    requests: AsyncIterator[_Request], start: _Start[_Request, _Result], rights: Rights
) -> AsyncGenerator[_Result, None]:
    """Start each request when it arrives, and yield the results in order.

    An error of `requests` is raised after the results of the requests that came before it.
    """
    running = asyncio.Queue[asyncio.Task[Any]]()
    room = asyncio.Semaphore(AHEAD_MAX)
    ahead = _ahead.setdefault(rights.user() or rights.caller.address, set())

    async def read() -> None:
        async for request in requests:
            await room.acquire()
            task = asyncio.create_task(start(request))
            running.put_nowait(task)
            ahead.add(task)
            if request.ByteSize() > SMALL_BYTES_MAX or len(ahead) >= CALLER_AHEAD_MAX:
                await running.join()

    reading = asyncio.create_task(read())
    # The finished reader queues itself behind all requests, which marks the end of the stream.
    reading.add_done_callback(running.put_nowait)
    try:
        while (task := await running.get()) is not reading:
            ahead.discard(task)
            yield await task
            room.release()
            running.task_done()
        reading.result()
    finally:
        reading.cancel()
        while not running.empty():
            task = running.get_nowait()
            ahead.discard(task)
            task.cancel()
        await asyncio.gather(reading, return_exceptions=True)
