"""A member's documents: connects gossip to the disk, peers, clients and receipts.

    peers, clients, the log ──> checked and merged ──> file, synced ──> receipts

All of this runs on the documents' own thread (`document_thread`). An operation is forwarded at
once, because its author's signature authenticates it. A receipt is this member's own promise, so it
is sent only when the operation is durable.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import Any, Final, Protocol
from weakref import WeakValueDictionary

import msgspec

from dwcp.crdt import (
    Document,
    DocumentStore,
    Operation,
    Resolutions,
    Rules,
    Voters,
    document_of,
    make_receipt,
    show,
)
from dwcp.crdt.authors import EpochAuthors
from dwcp.crdt.history import answer_of, describe
from dwcp.crdt.replication.exchanges import RETRY_MS, DocumentUpdate, Link
from dwcp.documents.errors import DocumentFileError, DocumentFileFull, log_failure
from dwcp.documents.file import DocumentFile, Marks
from dwcp.documents.strategies import choose
from dwcp.identity import Ed25519Verifier
from dwcp.limits import Allowance
from dwcp.wire.documents.frontiers import Frontier
from dwcp.wire.documents.gossip import CLAIMS_MAX, Claim, ClientGossip, Close, Denied, Open
from dwcp.wire.documents.operations import Receipt, SyncMessage, decode_operation
from dwcp.wire.documents.strategies import StrategyRule
from dwcp.wire.operations import DocumentRequest
from dwcp.wire.quorum import faulty_max
from dwcp.wire.records import EpochRecord, scope_of
from dwcp.wire.signing import Signer
from dwcp_replica.api.host import DocumentsFullError
from dwcp_replica.api.metrics import ReplicaMetrics
from dwcp_replica.documents import Gossip
from dwcp_replica.documents.catch_up import DocumentCatchUp
from dwcp_replica.documents.gossip import CLIENTS, CONTROL_MAX
from dwcp_replica.documents.quotas import Quotas, share_bytes
from dwcp_replica.documents.receipt_waiters import ReceiptWaiters
from dwcp_replica.documents.site_quotas import SiteQuotas
from dwcp_replica.durable.faults import DiskFailure, ForeignDirectory
from dwcp_replica.limits import NodeLimits
from dwcp_replica.net.throttle import BYTE_S, CHECK_S, peer_allowance
from dwcp_runtime.waiting import monotonic_ms
from dwcp_runtime.wire.gossip import Digests, GossipMessage, Receipts, RootDigest, Versions

TICK_S: Final = 0.1
SAVED_AT_ONCE_MAX: Final = 4096
DISK_FULL_RETRY_S: Final = 1.0

_RANDOM: Final = SystemRandom()
_log = logging.getLogger(__name__)


class Sink(Protocol):
    """The connection to a member or a client, as the documents see it."""

    def wake(self) -> None:
        """Signal that `next_frame` has a frame to send."""
        ...

    def receipt(self, receipt: Receipt) -> None:
        """Send a receipt."""
        ...


class MemberDocuments:
    """The documents of one running replica. They are empty until `load` returns.

    `key_of` returns a peer's public key. Raises ForeignDirectory if the file cannot be opened.
    """

    def __init__(
        self,
        *,
        path: Path,
        records: Sequence[EpochRecord],
        me: int | None,
        signer: Signer,
        metrics: ReplicaMetrics,
        limits: NodeLimits,
        allowance: Callable[[], Allowance[int]] = peer_allowance,
        key_of: Callable[[int], bytes] = lambda _peer: b"",
    ) -> None:
        self.genesis = records[0]
        self.limits = limits
        self._key_of = key_of
        self.authors = EpochAuthors(records)
        self._metrics = metrics
        # A verifier's cache belongs to one thread. An operation is checked only once anyway.
        verifier = Ed25519Verifier(remembered_max=0)
        self.rules = Rules(self.genesis.hash(), verifier, self.authors, self._failed)
        try:
            self._file = DocumentFile(path)
        except DocumentFileError as error:
            raise ForeignDirectory(str(error)) from error
        self.store = DocumentStore(self.rules)
        self.ages: dict[str, Marks] = {}
        self._sinks: dict[Link, Sink] = {}
        self.gossip = Gossip(self.store, _RANDOM.randrange, self._wake)
        self.catch_up = DocumentCatchUp(self.gossip)
        self._throttle = allowance()
        self._sending = allowance()
        self._wasted = allowance()
        """Counts the signature checks of operations that could not be applied."""
        self._held_back: set[Link] = set()
        self._unsaved: deque[tuple[Document, Operation]] = deque()
        self._pending: set[bytes] = set()
        self._deleted: set[str] = set()
        """The names whose rows in the file belong to a deleted document."""
        self._agreed_numbers: dict[str, int] = {}
        self._saving = asyncio.Event()
        self.quotas = Quotas(self.store)
        self._receipt_waiters = ReceiptWaiters(self.gossip, self._receipt, self._send_receipt)
        self._holders: dict[bytes, set[bytes]] = {}
        """During `hand_over`: the keys of the peers that have confirmed an operation."""
        self._waiting: dict[bytes, list[Callable[[], None]]] = {}
        # Weak, because a reader may wait for any number of names that nobody ever writes.
        self._changes: WeakValueDictionary[str, asyncio.Event] = WeakValueDictionary()
        self.resolutions = Resolutions()
        self._disk = ThreadPoolExecutor(1, "dwcp-documents-disk")
        self.enter(records[-1], me, signer)

    async def load(self) -> None:
        """Read the documents from the file. Raises DiskFailure."""
        try:
            loaded, ages = self._file.load(self.rules), self._file.ages()
        except DocumentFileError as error:
            raise DiskFailure(str(error)) from error
        for document in loaded.store:
            self.store.put(document)
            self.gossip.renewed(document.name)
            self.quotas.renew(document)
            # damaged operations are fetched again, and then count as new
            marks = ages.get(document.name, ())
            self.ages[document.name] = tuple(mark for mark in marks if mark[1] in document.graph)
        self.ages.update({name: marks for name, marks in ages.items() if name not in self.store})
        if loaded.damaged:
            self._metrics.document_damage.inc(loaded.damaged)
            _log.error("documents-damaged", extra={"rows": loaded.damaged})

    def _failed(self, document: str, operation: bytes, error: Exception) -> None:
        log_failure(document, operation, error)
        self._metrics.internal_errors.inc()

    def enter(self, record: EpochRecord, me: int | None, signer: Signer) -> None:
        """Add an epoch record, for signing receipts and checking authors."""
        self.authors.add(record)
        self._record = record
        if self.authors.policy is not None and not isinstance(self.quotas, SiteQuotas):
            self.quotas = SiteQuotas(self.store, self.authors)
        self.quotas.share_bytes = max(1, share_bytes(record.settings.quota_bytes))
        self._chosen: Sequence[StrategyRule] | None = None  # Priority names clients
        keys = [member.identity for member in record.members]
        self._voters = Voters(record.epoch, scope_of(self.genesis, record), keys)
        self._me = me
        self.signer = signer
        for update in self.gossip.epoch_known(record.epoch):
            self._schedule_save(update)

    def follow_all(self, frontiers: Mapping[str, Frontier], newest: int) -> None:
        """Have exactly these documents. See `follow`."""
        for name in {*self.store.names(), *frontiers}:
            self.follow(name, frontiers.get(name), newest)

    def follow(self, name: str, frontier: Frontier | None, newest: int) -> None:
        """Create or delete a document as the log says. `newest` is the log's last incarnation."""
        old = self.store.find(name)
        incarnation = frontier.incarnation if frontier else 0
        if old.incarnation > newest:  # after a restart, the file can be ahead of the log
            return
        if old.incarnation != incarnation:
            if name in self.store:
                self._forget(old)
            self.gossip.reset(name, incarnation)
        if frontier is not None:
            self._agreed_numbers[name] = frontier.number

    def _forget(self, document: Document) -> None:
        name = document.name
        self.store.reset(name, 0)  # first, so that `_saved` signs no receipts
        for operation in self._pending.intersection(document.graph.numbers):
            self._saved(operation)
        self.quotas.remove(name)
        self.resolutions.forget(name)
        self.ages.pop(name, None)
        self._agreed_numbers.pop(name, None)
        self._announce(name)
        self._deleted.add(name)
        self._saving.set()

    def _announce(self, name: str) -> None:
        if (moved := self._changes.pop(name, None)) is not None:
            moved.set()

    def parts(self) -> list[Callable[[], Coroutine[Any, Any, None]]]:
        """The background tasks that save and start rounds. Each can be restarted."""
        return [self._save_forever, self._tick_forever]

    def close(self) -> None:
        """Close the file, after all tasks have ended."""
        self._disk.shutdown()  # waits for a write that is under way
        self._file.close()

    # --- members and clients --------------------------------------------------------------------

    def connect(self, link: Link, sink: Sink) -> None:
        """Add a connection to a member or a client, until `disconnect`."""
        self._sinks[link] = sink
        self.gossip.connect(link)

    def disconnect(self, link: Link) -> None:
        """A connection has ended."""
        self._sinks.pop(link, None)
        self._receipt_waiters.leave(link)
        self.gossip.disconnect(link)

    def next_frame(self, member: int) -> bytes | None:
        """The next frame for a member or a client; None until its sink is woken.

        A member decides how much it downloads, so sending counts towards its share.
        """
        if member >= CLIENTS:
            return self.gossip.next_frame(member, monotonic_ms())
        if wait_ms := self._sending.wait_ms(member, monotonic_ms()):
            if member not in self._held_back:
                self._held_back.add(member)
                asyncio.get_running_loop().call_later(wait_ms / 1000, self._send_again, member)
            return None
        began_s = time.thread_time()
        frame = self.gossip.next_frame(member, monotonic_ms())
        # Twice the receiver's price, so that documents never make it read our votes late.
        cost_s = time.thread_time() - began_s + 2 * len(frame or b"") * BYTE_S
        self._sending.charge(member, cost_s, monotonic_ms())
        return frame

    def met(self, member: int) -> None:
        """This member has reconnected to us."""
        self.gossip.exchanges.reset_inflow(member)

    def take(self, link: Link, message: GossipMessage | ClientGossip, size_bytes: int) -> None:
        """Handle a member's message, or a client's about a document that it may use."""
        match message:
            case SyncMessage():
                self._receive_sync(link, message, size_bytes)
            case Open(document):
                self.gossip.open(link, document, monotonic_ms())
            case Close(document):
                self.gossip.close(link, document)
            case Claim() if link >= CLIENTS:
                self._receipt_waiters.claim(link, message)
            case Claim() | RootDigest() | Digests() | Versions():
                self._answer(link, message, size_bytes)
            case Receipts(receipts):
                self._receipt_waiters.relay(link, receipts)
                for receipt in receipts:  # the connection proves who has sent them
                    self._holders.get(receipt.operation, set()).add(self._key_of(link))
            case _:
                self.gossip.receive(link, message, size_bytes, monotonic_ms())
        if link < CLIENTS and isinstance(message, Digests | Versions | SyncMessage):
            self.catch_up.note(link, message)

    def dropped(self, member: Link, size_bytes: int) -> None:
        """Messages of a member were dropped. They must not fill its window."""
        self.gossip.exchanges.dropped(member, size_bytes)

    def _receipt(self, document: str, operation: bytes) -> Receipt | None:
        """A signed receipt; None if the operation is not durable, or this is not a member."""
        # A client stops resending an edit once it has d+1 receipts. A receipt for an operation that
        # a crash can lose would break that promise.
        graph = self.store.find(document).graph
        if self._me is None or operation in self._pending or operation not in graph:
            return None
        # An image may drop a late operation. Only the image before it says which those are, and a
        # new member may lack that one.
        is_behind = graph.compactions + 1 < self._agreed_numbers.get(document, 0)
        if is_behind or graph.is_late(graph.numbers[operation]):
            return None
        return make_receipt(document, operation, self._me, self._voters, self.signer)

    def _send_receipt(self, link: Link, receipt: Receipt) -> None:
        self._sinks[link].receipt(receipt)

    async def submit(self, document: str, operations: Sequence[Operation]) -> list[Receipt]:
        """Apply operations. Returns receipts for the valid ones, once they are durable.

        Raises DocumentsFullError, without any change.
        """
        if document not in self.store:
            return []
        if len(self._fitting(document, operations)) < len(operations):
            raise DocumentsFullError(self.quotas.refusal)
        for operation in operations:
            self._merge(document, partial(self.gossip.deliver, operation))
        names = [operation.hash() for operation in operations]
        await self._durable(names)
        receipts = (self._receipt(document, name) for name in names)
        return [receipt for receipt in receipts if receipt is not None]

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
            # The log checked the client's permission for the request's document only.
            if document_of(operation) != request.document or request.document not in self.store:
                self._metrics.document_refused.labels("document").inc()
            elif not self.quotas.within([operation]):
                self._metrics.document_refused.labels("quota").inc()
            elif self._fitting(request.document, [operation]):
                self._merge(request.document, partial(self.gossip.deliver, operation))

    async def hand_over(self) -> None:
        """Return when d+1 members have stored all that this removed member may have confirmed."""
        while names := [one.name for one in self.store if self._unconfirmed(one)]:
            for count, name in enumerate(names, 1):
                heads = self._unconfirmed(self.store.find(name))
                is_repeated = any(head in self._holders for head in heads)
                self._holders |= {head: set() for head in heads if head not in self._holders}
                for link in self.gossip.members():
                    self.gossip.send_control(link, Claim(name, heads))
                    if is_repeated:  # usually they have the document already
                        self.gossip.exchanges.begin(link, name, monotonic_ms())
                if count == len(names) or count % (CONTROL_MAX // 2) == 0:
                    await asyncio.sleep(TICK_S)

    def _unconfirmed(self, document: Document) -> tuple[bytes, ...]:
        """The heads that lack receipts. A member stores an operation after its predecessors."""
        keys = set(self._voters.keys)
        d = faulty_max(len(keys), self._record.trust)
        heads = (one for one in document.heads if len(keys & self._holders.get(one, set())) <= d)
        return tuple(heads)[:CLAIMS_MAX]

    # --- readers --------------------------------------------------------------------------------

    async def view(self, document: str, rules: Sequence[StrategyRule] | None) -> bytes | None:
        """See DocumentService. `rules` are the agreed strategies, or None if they are not known."""
        if document not in self.store:
            return None
        stored = self.store.document(document)
        await self._resolve(stored, rules)
        shown = show(stored, self.resolutions, monotonic_ms())
        self._metrics.conflict_count.set(self.resolutions.conflict_count)
        heads = [head.hex() for head in stored.heads]
        return msgspec.json.encode({"document": document, "heads": heads, "view": shown})

    async def conflicts(
        self, readable: Callable[[str], bool], rules: Sequence[StrategyRule] | None
    ) -> bytes:
        """See DocumentService."""
        for document in self.store:
            if readable(document.name):
                await self._resolve(document, rules)
                show(document, self.resolutions, monotonic_ms())
        return msgspec.json.encode(describe(self.resolutions, readable))

    async def _resolve(self, document: Document, rules: Sequence[StrategyRule] | None) -> None:
        """Run custom resolvers on another thread, because they may be slow."""
        self._choose(rules)
        for strategy, conflict in self.resolutions.due(document):
            answer = await asyncio.to_thread(answer_of, strategy, conflict)
            self.resolutions.remember(strategy, conflict, answer)

    def _choose(self, rules: Sequence[StrategyRule] | None) -> None:
        """Use the strategies of the current rules."""
        if rules is None or rules == self._chosen:
            return
        self._chosen = rules
        chosen = choose(rules, self._record)
        self.resolutions.follow(chosen.strategies)
        for problem in chosen.problems:
            _log.error("strategy-problem", extra={"detail": problem})

    async def changed(self, document: str, version: bytes | None) -> bytes | None:
        """See DocumentService."""
        while True:
            now = self.gossip.parts.state(document)
            if now != version:
                return now
            event = self._changes.setdefault(document, asyncio.Event())
            await event.wait()

    # --- work -----------------------------------------------------------------------------------

    def _answer(
        self, member: Link, message: Claim | RootDigest | Digests | Versions, size_bytes: int
    ) -> None:
        """Answer a small request that can cost much, unless its sender has used up its share.

        Dropping is safe: clients repeat their claims, and members their rounds.
        """
        if self._throttle.wait_ms(member, monotonic_ms()):
            self._metrics.gossip_dropped.inc()
            return
        began_s = time.thread_time()
        if isinstance(message, Claim):
            self._receipt_waiters.answer(member, message)
        else:
            self.gossip.receive(member, message, size_bytes, monotonic_ms())
        self._throttle.charge(member, time.thread_time() - began_s, monotonic_ms())

    def _receive_sync(self, link: Link, message: SyncMessage, size_bytes: int) -> None:
        # Forged operations cost a member nothing to send, and us a signature check each.
        if link < CLIENTS and self._wasted.wait_ms(link, monotonic_ms()):
            self._metrics.gossip_dropped.inc()
            self.dropped(link, size_bytes)
            return
        name = message.document
        if name not in self.store or self.store.find(name).incarnation != message.incarnation:
            message = msgspec.structs.replace(message, operations=())
        fitting = self._fitting(message.document, message.operations, link)
        if len(fitting) < len(message.operations):
            author = message.operations[-1].author
            message = msgspec.structs.replace(message, operations=fitting)
            if link >= CLIENTS:
                self._metrics.refused("documents-full", author)
                self.gossip.send_control(
                    link, Denied(message.document, "full", self.quotas.refusal)
                )
        receive = partial(self.gossip.receive, link, message, size_bytes, monotonic_ms())
        update = self._merge(message.document, receive)
        if link < CLIENTS and len(update.applied) < len(message.operations):
            document = self.store.find(message.document)
            count = sum(not document.has(operation) for operation in message.operations)
            self._wasted.charge(link, count * CHECK_S, monotonic_ms())

    def _fitting(
        self, document: str, operations: Sequence[Operation], link: Link = CLIENTS
    ) -> tuple[Operation, ...]:
        """The operations that are here already, or fit the documents' share. Counts the others."""
        stored = self.store.find(document)
        new = [operation for operation in operations if not stored.has(operation)]
        sender = self._key_of(link) if link < CLIENTS else b""
        fitting = self.quotas.fitting(new, from_member=link < CLIENTS, sender=sender)
        refused = set(new).difference(fitting)
        if refused:
            self._metrics.document_refused.labels("full").inc(len(refused))
        return tuple(operation for operation in operations if operation not in refused)

    def make_room(self) -> None:
        """If the share is nearly full, drop waiting operations, which may wait forever."""
        for document in [one for one in self.store if self.quotas.fullness(one.name) >= 7 / 8]:
            document.drop_held()
            self.quotas.measure(document)

    def _merge(self, document: str, work: Callable[[], DocumentUpdate]) -> DocumentUpdate:
        """Do work that may apply operations to a document, and schedule these for saving."""
        count = len(self.store.find(document).graph)
        try:
            update = work()
        except Exception:
            # An operation that is in the document but not pending counts as durable.
            if applied := tuple(self.store.find(document).graph.hashes[count:]):
                self._schedule_save(DocumentUpdate(document, applied))
                self.gossip.renewed(document)
            raise
        self._schedule_save(update)
        return update

    def _schedule_save(self, update: DocumentUpdate) -> None:
        """Schedule the applied operations for saving."""
        for reason in update.refused:
            self._metrics.document_refused.labels(reason).inc()
        if update.document in self.store:
            self.quotas.measure(self.store.document(update.document))
        if not update.applied:
            return
        document = self.store.document(update.document)
        for name in update.applied:
            operation = document.operation(name)
            if operation is None:
                continue  # an internal error has undone it since
            self._unsaved.append((document, operation))
            self.quotas.add(update.document, operation)
            self._pending.add(name)
        self._announce(update.document)
        self._metrics.document_operations.inc(len(update.applied))
        self._saving.set()

    async def _save_forever(self) -> None:
        """Save what is new. Raises DiskFailure."""
        self._saving.set()  # work may be left from before a restart
        while True:
            await self._saving.wait()
            self._saving.clear()
            while self._unsaved or self._deleted:
                if self._deleted:  # first, or the rows of two incarnations would mix
                    await self._rewrite(self._deleted.pop())
                    continue
                count = min(len(self._unsaved), SAVED_AT_ONCE_MAX)
                batch = [self._unsaved.popleft() for _ in range(count)]
                try:
                    await self._retry_if_disk_full(partial(self._append, batch))
                except Exception:
                    self._unsaved.extendleft(reversed(batch))
                    raise
                for document, operation in batch:
                    if self.store.find(document.name) is document:
                        self._saved(operation.hash())

    def _append(self, batch: Sequence[tuple[Document, Operation]]) -> asyncio.Future[None]:
        rows = [(one.name, item) for one, item in batch if self.store.find(one.name) is one]
        incarnations = {name: self.store.find(name).incarnation for name, _ in rows}
        loop = asyncio.get_running_loop()
        return loop.run_in_executor(self._disk, self._file.append, rows, (), incarnations)

    def count_durable(self, document: Document) -> int:
        """The number of a document's first operations that are all on disk."""
        graph = document.graph
        count = len(graph)
        while count > graph.floor and graph.hashes[count - 1] in self._pending:
            count -= 1  # they are saved in order
        return count

    async def adopt(self, name: str, image: bytes) -> None:
        """Replace a document's operations by an agreed image. Durable on return."""
        document = self.store.document(name)
        held = [operation.hash() for operation in document.held]
        document.adopt(image)
        self._schedule_save(
            DocumentUpdate(name, tuple(one for one in held if one in document.graph))
        )
        self.gossip.renewed(name)
        self.quotas.renew(document)
        self._announce(name)
        await self._rewrite(name)

    async def _rewrite(self, name: str) -> None:
        loop = asyncio.get_running_loop()
        # Each try takes the newest parts, or it would delete rows that were added in between.
        await self._retry_if_disk_full(
            lambda: loop.run_in_executor(
                self._disk, self._file.replace, self.store.find(name).parts()
            )
        )

    async def keep_ages(self, name: str, marks: Marks) -> None:
        """Save the arrival times of a document's operations. Durable on return."""
        keep = partial(self._file.keep_ages, name, marks)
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
            self.gossip.tick(monotonic_ms())
            self.catch_up.tick(monotonic_ms())
            leveled = self.gossip.exchanges.convergence_ms
            while leveled:
                self._metrics.synced(leveled.popleft() / 1000)
            await asyncio.sleep(TICK_S if self.gossip.exchanges.is_waiting else RETRY_MS / 1000)

    def _send_again(self, member: Link) -> None:
        self._held_back.remove(member)
        self._wake(member)

    def _wake(self, link: Link) -> None:
        if link in self._sinks:
            self._sinks[link].wake()


def _done(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
