"""A member's documents: connects gossip to the disk, peers, clients and receipts.

    peers, clients ──> signatures checked on threads ──> worked off in turns ──> file, synced
                                                                                   └──> receipts
The engine never waits for any of this: messages about documents go into a bounded queue for each
connection, and are sent only when the engine has nothing to send. An operation is forwarded at
once, because its author's signature authenticates it. A receipt is this member's own promise, so it
is sent only when the operation is durable.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import Any, Final, Protocol

import msgspec

from dwcp.crdt import (
    Document,
    Operation,
    Resolutions,
    Rules,
    Store,
    Voters,
    document_of,
    make_receipt,
    show,
)
from dwcp.crdt.authors import EpochAuthors
from dwcp.crdt.exchanges import WINDOW_BYTES, Heard, Link
from dwcp.crdt.history import answer_of, described
from dwcp.documents.file import DocumentFile, DocumentFileError, DocumentFileFull, Marks
from dwcp.documents.strategies import choose
from dwcp.identity import Ed25519Verifier
from dwcp.wire.documents import (
    Receipt,
    SyncMessage,
    decode_operation,
    operation_signing_bytes,
)
from dwcp.wire.gossip import (
    Claim,
    ClientGossip,
    Digests,
    GossipMessage,
    ImageAsk,
    Open,
    Receipts,
    Taken,
    Versions,
)
from dwcp.wire.operations import DocumentRequest, PutRequest
from dwcp.wire.records import EpochRecord, scope_of
from dwcp.wire.signing import Signer
from dwcp_replica.api.host import Sink
from dwcp_replica.api.metrics import ReplicaMetrics
from dwcp_replica.core.budget import Budget
from dwcp_replica.durable import DiskFailure, ForeignDirectory
from dwcp_replica.gossip import Gossip
from dwcp_replica.gossip.core import CLIENTS
from dwcp_replica.net.throttle import BYTE_S, CHECK_S, Throttle
from dwcp_replica.node.quotas import Quotas
from dwcp_replica.node.receipt_waiters import ReceiptWaiters
from dwcp_replica.node.signatures import SignatureGate
from dwcp_replica.store import KeyStore
from dwcp_replica.store.access import DOCUMENT_PREFIX
from dwcp_replica.store.layout import encode

TICK_S: Final = 0.1
SLICE_OPERATIONS: Final = 32
"""Operations applied before sockets and the engine get their turn."""
HELD_BYTES_MAX: Final = 2 * WINDOW_BYTES
"""The queue limit of one connection. An honest sender stays within its window."""
CONTROLS_MAX: Final = 256
SAVED_AT_ONCE_MAX: Final = 4096
DISK_FULL_RETRY_S: Final = 1.0
GATE_TURN: Final = 1 << 40
"""Added to a link's number, it is that link's turn at the signature gate."""

_DICE: Final = SystemRandom()
_log = logging.getLogger(__name__)


class Waker(Protocol):
    """Tells a connection that frames are ready to send."""

    def wake(self, member: int) -> None:
        """Signal that frames for this member are ready."""
        ...


class MemberDocuments:
    """The documents of one running replica (net.dialer.SecondLane)."""

    def __init__(
        self,
        *,
        path: Path,
        genesis: EpochRecord,
        records: Sequence[EpochRecord],
        me: int | None,
        signer: Signer,
        verifier: Ed25519Verifier,
        gate: SignatureGate,
        metrics: ReplicaMetrics,
    ) -> None:
        self._genesis = genesis
        self._genesis_hash = genesis.hash()
        self._authors = EpochAuthors(records)
        self._gate = gate
        self._metrics = metrics
        try:
            self._file = DocumentFile(path)
            loaded = self._file.load(Rules(self._genesis_hash, verifier, self._authors))
            ages = self._file.ages()
        except DocumentFileError as error:
            raise ForeignDirectory(str(error)) from error
        # damaged operations are fetched again, and then count as new
        self.ages = {
            name: tuple(mark for mark in marks if mark[1] in loaded.store.find(name).graph)
            for name, marks in ages.items()
        }
        if loaded.damaged:
            metrics.document_damage.inc(loaded.damaged)
            _log.error("documents-damaged", extra={"rows": loaded.damaged})
        self._wakes: Waker | None = None
        self._sinks: dict[Link, Sink] = {}
        self._next_link = CLIENTS
        self.gossip = Gossip(loaded.store, _DICE.randrange, self._wake)
        self._work: deque[tuple[Link, GossipMessage, int]] = deque()
        self._worked = asyncio.Event()
        self.budget = Budget(1)
        self._throttle = Throttle()
        self._sending = Throttle()
        self._wasted = Throttle()
        """Counts the signature checks of operations that could not be applied."""
        self._held_back: set[Link] = set()
        self._controls: Counter[Link] = Counter()
        self._unsaved: deque[tuple[str, Operation]] = deque()
        self._pending: set[bytes] = set()
        self._saving = asyncio.Event()
        self.quotas = Quotas(loaded.store)
        self._receipt_waiters = ReceiptWaiters(
            self.gossip, self._receipt_if_held, self._send_receipt
        )
        self._waiting: dict[bytes, list[Callable[[], None]]] = {}
        self._moved: dict[str, asyncio.Event] = {}
        self.resolutions = Resolutions()
        self._strategies_version: bytes | None = None
        self._keys: Callable[[], KeyStore | None] = lambda: None
        self._disk = ThreadPoolExecutor(1, "dwcp-documents")
        self.enter(records[-1], me, signer)

    @property
    def store(self) -> Store:
        """The documents."""
        return self.gossip.store

    def wakes(self, wakes: Waker) -> None:
        """Set the object to notify when frames for members are ready."""
        self._wakes = wakes

    def ask(self, keys: Callable[[], KeyStore | None]) -> None:
        """Set the source of roles and strategies. It returns None while there is no state."""
        self._keys = self.quotas.keys = keys

    def enter(self, record: EpochRecord, me: int | None, signer: Signer) -> None:
        """Add an epoch record, for signing receipts and checking authors."""
        self._authors.add(record)
        self._record, self._strategies_version = record, None  # Priority names clients
        keys = [member.identity for member in record.members]
        self._voters = Voters(record.epoch, scope_of(self._genesis, record), keys)
        self._me, self._signer = me, signer
        for heard in self.gossip.epoch_known(record.epoch):
            self._keep(heard)

    def parts(self) -> list[Callable[[], Coroutine[Any, Any, None]]]:
        """The background tasks that apply, save and start rounds. Each can be restarted."""
        return [self._work_forever, self._save_forever, self._tick_forever]

    def close(self) -> None:
        """Close the file, after all tasks have ended."""
        self._disk.shutdown()  # waits for a write that is under way
        self._file.close()

    # --- members (net.dialer.SecondLane) --------------------------------------------------------

    def connected(self, member: int) -> None:
        """See SecondLane."""
        self.gossip.connect(member)

    def lost(self, member: int) -> None:
        """See SecondLane."""
        self.gossip.disconnect(member)

    def say(self, member: int) -> bytes | None:
        """See SecondLane; for a client's connection too.

        A member decides how much it downloads, so sending counts towards its share.
        """
        if member >= CLIENTS:
            return self.gossip.say(member, _now_ms())
        if _is_over_share(self._sending, member):
            self._held_back.add(member)
            return None
        began_s = time.thread_time()
        frame = self.gossip.say(member, _now_ms())
        cost_s = time.thread_time() - began_s + len(frame or b"") * BYTE_S
        self._sending.charge(member, cost_s, time.monotonic())
        return frame

    def met(self, member: int) -> None:
        """This member has reconnected to us."""
        self.gossip.exchanges.met(member)

    def receive(self, link: Link, message: GossipMessage, size_bytes: int) -> None:
        """Queue a message about documents. Never waits: excess messages are dropped and counted."""
        held_bytes = self.budget.held.get(link, 0)
        is_full = held_bytes > 0 and held_bytes + size_bytes > HELD_BYTES_MAX
        if not isinstance(message, SyncMessage):
            if self._controls[link] < CONTROLS_MAX and not is_full:
                self._controls[link] += 1
                self.budget.charge(link, size_bytes)
                self._put(link, message, size_bytes)
            return
        if is_full or (link < CLIENTS and _is_over_share(self._wasted, link)):
            self._metrics.gossip_dropped.inc()
            self.gossip.exchanges.dropped(link, size_bytes)
            return
        self.budget.charge(link, size_bytes)
        checks = [self._check(operation) for operation in message.operations]
        put = partial(self._put, link, message, size_bytes)
        self._gate.push_message(checks, put, GATE_TURN + link)

    def _check(self, operation: Operation) -> tuple[bytes, bytes, bytes]:
        signed = operation_signing_bytes(self._genesis_hash, operation.body)
        return operation.author, signed, operation.sig

    def _put(self, link: Link, message: GossipMessage, size_bytes: int) -> None:
        self._work.append((link, message, size_bytes))
        self._worked.set()

    # --- clients --------------------------------------------------------------------------------

    def join(self, sink: Sink) -> Link:
        """Register a client's connection. The returned link is valid until `leave`."""
        self._next_link += 1
        self._sinks[self._next_link] = sink
        self.gossip.connect(self._next_link)
        return self._next_link

    def leave(self, link: Link) -> None:
        """A client's connection has ended."""
        del self._sinks[link]
        self._receipt_waiters.leave(link)
        self.gossip.disconnect(link)

    def client_says(self, link: Link, message: ClientGossip, size_bytes: int) -> None:
        """Handle a client's message about a document that it may read and write."""
        match message:
            case Open(document):
                self.gossip.open(link, document, _now_ms())
            case Claim():
                self._receipt_waiters.claim(link, message)
            case SyncMessage() | Taken() | ImageAsk():
                self.receive(link, message, size_bytes)

    def receipt(self, document: str, operation: bytes) -> Receipt | None:
        """A signed receipt for a durable operation; None if this replica is not a member."""
        if self._me is None:
            return None
        return make_receipt(document, operation, self._me, self._voters, self._signer)

    def _receipt_if_held(self, document: str, operation: bytes) -> Receipt | None:
        """Like `receipt`, but None if the operation is not durable."""
        if operation in self._pending or operation not in self.store.find(document).graph:
            return None
        return self.receipt(document, operation)

    def _send_receipt(self, link: Link, receipt: Receipt) -> None:
        self._sinks[link].receipt(receipt)

    async def submit(self, operations: Sequence[Operation]) -> list[Heard]:
        """Apply operations from a client's request, and return once they are durable."""
        heard = []
        for operation in operations:
            heard.append(self.gossip.deliver(operation))
            self._keep(heard[-1])
            await asyncio.sleep(0)
        await self._durable([name for one in heard for name in one.applied])
        return heard

    async def _durable(self, names: Iterable[bytes]) -> None:
        for name in names:
            if name in self._pending:
                future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
                self._waiting.setdefault(name, []).append(partial(_done, future))
                await future

    def deliver(self, request: DocumentRequest) -> None:
        """Take operations that came through the log."""
        for data in request.operations:
            try:
                operation = decode_operation(data)
            except msgspec.DecodeError:
                self._metrics.document_refused.labels("malformed").inc()
                continue
            if document_of(operation) != request.document:
                self._metrics.document_refused.labels("document").inc()
            elif not self.quotas.within([operation]):
                self._metrics.document_refused.labels("quota").inc()
            else:
                self._keep(self.gossip.deliver(operation))

    # --- readers (api.host.DocumentService) -------------------------------------------------

    def allows(self, client: bytes, document: str, *, write: bool) -> bool:
        """See DocumentService: roles on the key documents/NAME."""
        keys = self._keys()
        if keys is None:
            return False
        access = keys.access
        key = DOCUMENT_PREFIX + document.encode()
        if write:
            return access.refusal(client, PutRequest(key)) is None
        return access.may_read(client, key, b"")

    def within_quota(self, operations: Sequence[Operation]) -> tuple[Operation, ...]:
        """See DocumentService."""
        return self.quotas.within(operations)

    def rights(self, client: bytes) -> bytes | None:
        """See DocumentService."""
        keys = self._keys()
        return None if keys is None else encode(keys.access.of(client))

    async def view(self, document: str) -> dict[str, Any] | None:
        """See DocumentService."""
        if document not in self.store:
            return None
        found = self.store.document(document)
        await self._resolve(found)
        shown = show(found, self.resolutions, _now_ms())
        self._metrics.conflict_count.set(self.resolutions.conflict_count)
        return {"document": document, "heads": [h.hex() for h in found.heads], "view": shown}

    async def conflicts(self, readable: Callable[[str], bool]) -> dict[str, Any]:
        """See DocumentService."""
        for document in self.store:
            if readable(document.name):
                await self._resolve(document)
                show(document, self.resolutions, _now_ms())
        return described(self.resolutions, readable)

    async def _resolve(self, document: Document) -> None:
        """Run custom resolvers on a thread, because they may be slow."""
        self._choose()
        for strategy, conflict in self.resolutions.due(document):
            answer = await asyncio.to_thread(answer_of, strategy, conflict)
            self.resolutions.know(strategy, conflict, answer)

    def _choose(self) -> None:
        """Follow the rules that are agreed now."""
        keys = self._keys()
        if keys is None or keys.strategies.version == self._strategies_version:
            return
        self._strategies_version = keys.strategies.version
        chosen = choose(keys.strategies.settings.rules, self._record)
        self.resolutions.follow(chosen.strategies)
        for problem in chosen.problems:
            _log.error("strategy-problem", extra={"detail": problem})

    async def changed(self, document: str, version: bytes | None) -> bytes | None:
        """See DocumentService."""
        while True:
            now = self.gossip.parts.state(document)
            if now != version:
                return now
            event = self._moved.setdefault(document, asyncio.Event())
            await event.wait()

    # --- work -----------------------------------------------------------------------------------

    async def _work_forever(self) -> None:
        self._worked.set()  # work may be left from before a restart
        while True:
            await self._worked.wait()
            self._worked.clear()
            while self._work:
                await self._take(*self._work.popleft())

    async def _take(self, link: Link, message: GossipMessage, size_bytes: int) -> None:
        self.budget.charge(link, -size_bytes)
        if not isinstance(message, SyncMessage):
            self._controls[link] -= 1
            match message:
                case Claim() | Digests() | Versions():
                    self._answer(link, message, size_bytes)
                case Receipts(receipts):
                    self._receipt_waiters.hand_over(link, receipts)
                case _:
                    self.gossip.receive(link, message, size_bytes, _now_ms())
            await asyncio.sleep(0)
            return
        operations = message.operations
        for at in range(0, max(1, len(operations)), SLICE_OPERATIONS):
            part = operations[at : at + SLICE_OPERATIONS]
            is_last = at + SLICE_OPERATIONS >= len(operations)
            piece = SyncMessage(message.document, message.summary if is_last else None, part)
            self._hear(link, piece, size_bytes if is_last else 0)
            await asyncio.sleep(0)

    def _answer(self, member: Link, message: Claim | Digests | Versions, size_bytes: int) -> None:
        """Answer a small request that can cost much, unless its sender has used up its share.

        Dropping is safe: clients repeat their claims, and members their rounds.
        """
        if _is_over_share(self._throttle, member):
            self._metrics.gossip_dropped.inc()
            return
        began_s = time.thread_time()
        if isinstance(message, Claim):
            self._receipt_waiters.answer(member, message)
        else:
            self.gossip.receive(member, message, size_bytes, _now_ms())
        self._throttle.charge(member, time.thread_time() - began_s, time.monotonic())

    def _hear(self, link: Link, message: SyncMessage, size_bytes: int) -> None:
        heard = self.gossip.receive(link, message, size_bytes, _now_ms())
        self._keep(heard)
        if link < CLIENTS and len(heard.applied) < len(message.operations):
            graph = self.store.find(message.document).graph
            count = sum(operation.hash() not in graph for operation in message.operations)
            self._wasted.charge(link, count * CHECK_S, time.monotonic())

    def _keep(self, heard: Heard) -> None:
        """Schedule the applied operations for saving."""
        for reason in heard.refused:
            self._metrics.document_refused.labels(reason).inc()
        if not heard.applied:
            return
        document = self.store.document(heard.document)
        for name in heard.applied:
            operation = document.operation(name)
            assert operation is not None, "applied a moment ago"
            self._unsaved.append((heard.document, operation))
            self.quotas.add(heard.document, operation)
            self._pending.add(name)
        moved = self._moved.pop(heard.document, None)
        if moved is not None:
            moved.set()
        self._metrics.document_operations.inc(len(heard.applied))
        self._saving.set()

    async def _save_forever(self) -> None:
        """Save what is new. Raises DiskFailure."""
        loop = asyncio.get_running_loop()
        self._saving.set()  # work may be left from before a restart
        while True:
            await self._saving.wait()
            self._saving.clear()
            while self._unsaved:
                count = min(len(self._unsaved), SAVED_AT_ONCE_MAX)
                batch = [self._unsaved.popleft() for _ in range(count)]
                save = partial(loop.run_in_executor, self._disk, self._file.append, batch)
                try:
                    await self._retry_if_disk_full(save)
                except Exception:
                    self._unsaved.extendleft(reversed(batch))
                    raise
                for _, operation in batch:
                    self._saved(operation.hash())

    def waits_for_disk(self, document: Document) -> bool:
        """True while a document has unsaved operations."""
        return bool(self._pending) and any(name in document.graph for name in self._pending)

    async def rewrite(self, document: Document) -> None:
        """Replace a document's rows after garbage collection. Durable on return."""
        covered = [operation for name, operation in self._unsaved if name == document.name]
        self._unsaved = deque(item for item in self._unsaved if item[0] != document.name)
        self.gossip.renewed(document.name)
        self.quotas.renew(document)
        replace, loop = partial(self._file.replace, document.parts()), asyncio.get_running_loop()
        await self._retry_if_disk_full(partial(loop.run_in_executor, self._disk, replace))
        for operation in covered:
            name = operation.hash()
            if name not in document.graph:  # stranded: it gets no receipt
                self._receipt_waiters.stranded(name)
            self._saved(name)

    async def keep_ages(self, document: Document, marks: Marks) -> None:
        """Save the arrival times of a document's operations. Durable on return."""
        keep = partial(self._file.keep_ages, document.name, marks)
        loop = asyncio.get_running_loop()
        await self._retry_if_disk_full(partial(loop.run_in_executor, self._disk, keep))

    async def _retry_if_disk_full(self, write: Callable[[], asyncio.Future[None]]) -> None:
        full = False
        while True:
            try:
                return await write()
            except DocumentFileFull as error:
                if not full:
                    _log.error("documents-disk-full", extra={"detail": str(error)})
                full = True
                await asyncio.sleep(DISK_FULL_RETRY_S)
            except DocumentFileError as error:
                raise DiskFailure(str(error)) from error

    def _saved(self, operation: bytes) -> None:
        self._pending.discard(operation)
        for done in self._waiting.pop(operation, ()):
            done()
        self._receipt_waiters.saved(operation)

    async def _tick_forever(self) -> None:
        while True:
            self.gossip.tick(_now_ms())
            while self._held_back:
                self._wake(self._held_back.pop())
            leveled = self.gossip.exchanges.leveled_ms
            while leveled:
                self._metrics.synced(leveled.popleft() / 1000)
            await asyncio.sleep(TICK_S)

    def _wake(self, link: Link) -> None:
        if link < CLIENTS:
            if self._wakes is not None:
                self._wakes.wake(link)
        elif link in self._sinks:
            self._sinks[link].wake()


def _is_over_share(throttle: Throttle, member: Link) -> bool:
    return throttle.charge(member, 0.0, time.monotonic()) > 0


def _done(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _now_ms() -> int:
    return int(time.monotonic() * 1000)
