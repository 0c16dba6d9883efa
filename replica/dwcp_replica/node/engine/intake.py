"""Passes members' messages to the engine, after checking limits and signatures."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial

from dwcp.wire.members.peer import Append, PeerMessage, PrePrepare
from dwcp.wire.records import EpochRecord
from dwcp_replica.api.metrics import ReplicaMetrics
from dwcp_replica.consensus.effects import Received
from dwcp_replica.net.throttle import CHECK_S, Throttle
from dwcp_replica.node.engine.inbox import HELD_MAX, Inbox
from dwcp_replica.node.engine.signatures import SignatureFinder, SignatureGate, is_quick
from dwcp_replica.store import Store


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
        store: Store,
        metrics: ReplicaMetrics,
        leads: Callable[[int], bool],
        account: Callable[[int], int] = lambda sender: sender,
    ) -> None:
        self._account = account
        self._genesis = genesis
        self._gate = gate
        self._inbox = inbox
        self._store = store
        self._metrics = metrics
        self._leads = leads
        self._throttle = Throttle()
        self.enter(record)

    def enter(self, record: EpochRecord) -> None:
        """Switch to a new epoch record."""
        self._signatures = SignatureFinder(self._genesis, record)

    def refused(self, sender: int | None, reason: str) -> None:
        """The engine refused a message of this sender."""
        if sender is not None:
            self._throttle.refused(self._account(sender), reason, time.monotonic())

    def receive(self, sender: int, message: PeerMessage, size_bytes: int) -> Awaitable[None] | None:
        """Accept a message. If this returns an awaitable, pause the sender's connection for it."""
        now_s, account = time.monotonic(), self._account(sender)
        is_fetching = self._store.target is not None
        pause_s = self._throttle.pause_s(account, size_bytes, now_s, is_fetching=is_fetching)
        # After a forgery, one message at a time: otherwise a forger could fill the queue before the
        # first refusal slows it down.
        held_max = 1 if self._throttle.is_forger(account, now_s) else HELD_MAX
        if pause_s or not self._inbox.admits(account, held_max):
            return self._receive_later(pause_s, sender, message, size_bytes)
        self._take(sender, message, size_bytes)
        return None

    async def _receive_later(
        self, pause_s: float, sender: int, message: PeerMessage, size_bytes: int
    ) -> None:
        if pause_s:
            self._metrics.read_paused()
            await asyncio.sleep(pause_s)
        account = self._account(sender)
        forges = self._throttle.is_forger(account, time.monotonic())
        while not self._inbox.admits(account, 1 if forges else HELD_MAX):
            await self._inbox.taken()
        self._take(sender, message, size_bytes)

    def _take(self, sender: int, message: PeerMessage, size_bytes: int) -> None:
        account = self._account(sender)
        if not self._throttle.admits(account, message, time.monotonic()):
            return
        held = (account, size_bytes)
        self._inbox.hold(*held)
        if is_quick(message, size_bytes) and not self._gate.waiting(sender):
            self._pass_on(sender, message, held)
            return
        checks = self._signatures.message(message)
        pass_on = partial(self._pass_on, sender, message, held)
        count = self._gate.push_message(checks, pass_on, sender)
        # the leader's entries carry the signatures of all clients, which may exceed any share
        if not (isinstance(message, PrePrepare | Append) and self._leads(sender)):
            self._throttle.charge(account, count * CHECK_S, time.monotonic())

    def _pass_on(self, sender: int, message: PeerMessage, held: tuple[int, int]) -> None:
        self._inbox.put(Received(sender, message), held)
