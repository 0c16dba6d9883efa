"""Passes members' messages to the engine, after checking limits and signatures."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from dwcp.limits import FairQueue
from dwcp.wire.records import EpochRecord
from dwcp_replica.consensus.effects import FromPeer, Input, Ready
from dwcp_replica.consensus.epochs.protocol_choice import Preference
from dwcp_replica.net.throttle import CHECK_S, Throttle
from dwcp_replica.node.engine.signatures import SignatureFinder, SignatureGate, is_quick
from dwcp_runtime.wire.peer import Append, PeerMessage, PrePrepare

HELD_MAX: Final = 256
HELD_BYTES_MAX: Final = 8 * 1024 * 1024
"""What one member may have waiting for the engine. Above it, its connection is not read."""
OURS: Final = -1
"""The sender of the process's own events."""
Stepped = Callable[[Ready, float], None]
"""Gets the effects of an event, and the seconds of processor time that its step took."""


class Inbox:
    """The events that wait for the core: in order for each sender, and senders take turns.

    It accepts every event. `Intake` limits those of members, and the core's requests our own.
    """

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


class Intake:
    """Brings messages to the engine's inbox, in order for each sender.

    While a message has to wait, its sender's connection isn't read. `leads` says whether a sender
    is the current leader, and `account` whose limits it uses.
    """

    def __init__(
        self,
        genesis: EpochRecord,
        record: EpochRecord,
        gate: SignatureGate,
        inbox: Inbox,
        throttle: Throttle,
        leads: Callable[[int], bool],
        account: Callable[[int], int] = lambda sender: sender,
    ) -> None:
        self._account = account
        self._genesis = genesis
        self._gate = gate
        self._inbox = inbox
        self._leads = leads
        self._throttle = throttle
        self._held: Counter[int] = Counter()
        self.held_bytes: Counter[int] = Counter()
        self._has_stepped = asyncio.Event()
        self.enter(record)

    def enter(self, record: EpochRecord) -> None:
        """Switch to a new epoch record."""
        self._signatures = SignatureFinder(self._genesis, record)

    def receive(self, sender: int, message: PeerMessage, size_bytes: int) -> Awaitable[None] | None:
        """Accept a message. If this returns an awaitable, pause the sender's connection for it."""
        if self._is_full(sender):
            return self._receive_later(sender, message, size_bytes)
        self._take(sender, message, size_bytes)
        return None

    def _is_full(self, sender: int) -> bool:
        account = self._account(sender)
        return self._held[account] >= HELD_MAX or self.held_bytes[account] >= HELD_BYTES_MAX

    async def _receive_later(self, sender: int, message: PeerMessage, size_bytes: int) -> None:
        while self._is_full(sender):
            self._has_stepped.clear()
            await self._has_stepped.wait()
        self._take(sender, message, size_bytes)

    def _take(self, sender: int, message: PeerMessage, size_bytes: int) -> None:
        account = self._account(sender)
        began_s = time.thread_time()
        self._held[account] += 1
        self.held_bytes[account] += size_bytes

        def stepped(ready: Ready, took_s: float) -> None:
            self._held[account] -= 1
            self.held_bytes[account] -= size_bytes
            self._has_stepped.set()
            self._throttle.stepped(account, ready, checking_s + took_s, time.monotonic() * 1000)

        checks = [] if is_quick(message, size_bytes) else self._signatures.message(message)
        pass_on = partial(self._inbox.put, FromPeer(sender, message), account, stepped)
        count = self._gate.push_message(checks, pass_on, sender)
        # The leader cannot know that this member is too far behind to use its proposals.
        if count and isinstance(message, PrePrepare | Append) and self._leads(sender):
            count = 0
        checking_s = time.thread_time() - began_s + count * CHECK_S
