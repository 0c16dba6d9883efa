"""A queue of watch responses that is limited by bytes. One response can have many megabytes."""

from __future__ import annotations

import asyncio
from typing import Final, Generic, TypeVar

from google.protobuf.message import Message

OBJECT_BYTES: Final = 16 * 1024
"""The least that an item counts, so that their number is limited, too."""

_Item = TypeVar("_Item")


class ResponseQueue(Generic[_Item]):
    """Is full from `bytes_max` on. Items must not change while they wait."""

    def __init__(self, bytes_max: int) -> None:
        self._items = asyncio.Queue[_Item]()
        self._room_bytes, self._taken = bytes_max, asyncio.Event()
        self.empty = self._items.empty

    async def put(self, item: _Item) -> None:
        """Add an item, as soon as the queue is not full."""
        while self._room_bytes <= 0:
            self._taken.clear()
            await self._taken.wait()
        self._room_bytes -= size_bytes(item)
        self._items.put_nowait(item)

    async def get(self) -> _Item:
        """Take the oldest item. This waits only if the queue is empty."""
        item = await self._items.get()
        self._room_bytes += size_bytes(item)
        self._taken.set()
        return item


def size_bytes(item: object) -> int:
    """How much an item counts against a limit."""
    return max(item.ByteSize() if isinstance(item, Message) else 0, OBJECT_BYTES)
