"""Reads a stream's requests ahead, so that they can share a round trip to the replicas."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from google.protobuf.message import Message

from dwcp_gateway.auth.rights import Rights

AHEAD_MAX: Final = 500
"""More than a full envelope, so renewals that wait for others never stop a stream's reading."""
SMALL_BYTES_MAX: Final = 2048
"""Nothing is read behind a larger request until it is done. This limits a stream's memory."""
CALLER_AHEAD_MAX: Final = 8192
"""For all streams of a user or an address. Beyond it, each handles one request at a time."""

_Request = TypeVar("_Request", bound=Message)
_Result = TypeVar("_Result")
_Start = Callable[[_Request], Coroutine[Any, Any, _Result]]
_ahead = WeakValueDictionary[str, set[asyncio.Task[Any]]]()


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
            running.put_nowait(task := asyncio.create_task(start(request)))
            ahead.add(task)
            if request.ByteSize() > SMALL_BYTES_MAX or len(ahead) >= CALLER_AHEAD_MAX:
                await running.join()

    reading = asyncio.create_task(read())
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
            ahead.discard(task := running.get_nowait())
            task.cancel()
        await asyncio.gather(reading, return_exceptions=True)
