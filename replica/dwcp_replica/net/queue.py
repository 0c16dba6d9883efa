"""A bounded queue of outgoing frames that drops the oldest when it is full."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable


class FrameQueue:
    """Frames for one connection, bounded by number and by bytes.

    A full queue drops its oldest frames and never blocks the sender. The protocol resends lost
    messages, and the newest ones help a slow reader most.
    """

    def __init__(self, frames_max: int, bytes_max: int) -> None:
        self._frames: deque[bytes] = deque()
        self._frames_max = frames_max
        self._bytes_max = bytes_max
        self._bytes = 0
        self._filled = asyncio.Event()

    def __len__(self) -> int:
        return len(self._frames)

    def put(self, frame: bytes) -> int:
        """Add a frame; return how many older ones were dropped for it."""
        self._frames.append(frame)
        self._bytes += len(frame)
        dropped = 0
        while len(self._frames) > 1 and self._is_over():
            self._bytes -= len(self._frames.popleft())
            dropped += 1
        self._filled.set()
        return dropped

    def _is_over(self) -> bool:
        return len(self._frames) > self._frames_max or self._bytes > self._bytes_max

    def wake(self) -> None:
        """Wake `get`, so that it calls `otherwise` again."""
        self._filled.set()

    async def get(self, otherwise: Callable[[], bytes | None] = lambda: None) -> bytes:
        """Wait for the oldest frame and remove it. If the queue is empty, try `otherwise`."""
        while not self._frames:
            if (other := otherwise()) is not None:
                return other
            self._filled.clear()
            await self._filled.wait()
        frame = self._frames.popleft()
        self._bytes -= len(frame)
        return frame
