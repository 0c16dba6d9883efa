"""The events that wait for the core: in order for each sender, and senders take turns."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from dwcp.limits import FairQueue
from dwcp_replica.consensus.effects import Input, Ready
from dwcp_replica.consensus.epochs.protocol_choice import Preference

OURS: Final = -1
"""The sender of the process's own events."""
Stepped = Callable[[Ready, float], None]
"""Gets the effects of an event, and the seconds of processor time that its step took."""


class Inbox:
    """Accepts every event. `Intake` limits those of members, and the core's requests our own."""

    def __init__(self) -> None:
        self._queue: FairQueue[int, tuple[Input | Preference, Stepped | None]] = FairQueue()
        self._filled: asyncio.Future[None] | None = None

    def __len__(self) -> int:
        return len(self._queue)

    def put(
        self, event: Input | Preference, sender: int = OURS, then: Stepped | None = None
    ) -> None:
        """Add an event. The engine calls `then` after its step."""
        self._queue.put(sender, (event, then))
        self.wake()

    def filled(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
        """A future for the one reader. It is done after the next `put` or `wake`."""
        self._filled = loop.create_future()
        return self._filled

    def wake(self) -> None:
        """Wake the reader."""
        filled, self._filled = self._filled, None
        if filled is not None and not filled.done():
            filled.set_result(None)

    def take(self, count_max: int) -> list[tuple[Input | Preference, Stepped | None]]:
        """Take the next events."""
        return [self._queue.pop()[1] for _ in range(min(count_max, len(self._queue)))]
