"""A queue of watch responses that is limited by bytes. One response can have many megabytes."""

from __future__ import annotations

import asyncio
from typing import Final, TypeVar

from google.protobuf.message import Message

OBJECT_BYTES: Final = 16 * 1024
"""The least that an item counts, so that their number is limited, too."""

_Item = TypeVar("_Item")


class ResponseQueue(asyncio.Queue[_Item]):
    """Is full from `bytes_max` on. Items must not change while they wait."""

    def __init__(self, bytes_max: int) -> None:
        super().__init__()
        self._room_bytes = bytes_max

    def full(self) -> bool:
        """True if `put` has to wait."""
        return self._room_bytes <= 0

    def _put(self, item: _Item) -> None:
        self._room_bytes -= size_bytes(item)
        super()._put(item)

    def _get(self) -> _Item:
        item = super()._get()
        self._room_bytes += size_bytes(item)
        return item


def size_bytes(item: object) -> int:
    """How much an item counts against a limit."""
    return max(item.ByteSize() if isinstance(item, Message) else 0, OBJECT_BYTES)
