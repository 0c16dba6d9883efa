"""Holds a member's shared documents: merges incoming edits, saves and confirms them.

    peers, clients, the log ──> checked and merged ──> file, synced ──> receipts

Any receiver can verify an operation's signature, so operations are forwarded immediately, by
gossip. A receipt is sent only when the operation is on disk. A client asks for receipts by sending
a `Claim`. The client needs receipts from d+1 members.

The replicated log decides which documents exist and when they are compacted.

A *link* is the number of a connection. Members have numbers below `CLIENTS`, and clients have the
remaining numbers. All code in this module runs on the documents' own thread (document_thread.py).
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import Any, Final, Protocol

import msgspec

from dwcp_protocol.cluster.document_share import share_bytes
from dwcp_protocol.cluster.gossip import Digests, GossipMessage, Receipts, RootDigest, Versions
from dwcp_protocol.crdt import (
    Document,
    DocumentStore,
    Operation,
    Rules,
    Voters,
    document_of,
    make_receipt,
)
from dwcp_protocol.crdt.authors import EpochAuthors
from dwcp_protocol.crdt.document_state import Contested
from dwcp_protocol.crdt.replication.exchanges import RETRY_MS, DocumentUpdate, Link
from dwcp_protocol.limits import Allowance, Limit
from dwcp_protocol.messages.documents.devices import DeviceKeys, DeviceQuery, DocumentInfo
from dwcp_protocol.messages.documents.frontiers import Frontier
from dwcp_protocol.messages.documents.gossip import (
    CLAIMS_MAX,
    NO_ROOM,
    Claim,
    ClientGossip,
    Close,
    Denied,
    Follow,
    Heads,
    Open,
    Push,
    Subscribe,
)
from dwcp_protocol.messages.documents.operations import Receipt, SyncMessage, decode_operation
from dwcp_protocol.messages.operations import DocumentRequest
from dwcp_protocol.messages.quorum import faulty_max
from dwcp_protocol.messages.records import EpochRecord, scope_of
from dwcp_protocol.messages.signing import Signer
from dwcp_replica.api.metrics import ReplicaMetrics
from dwcp_replica.documents import Gossip
from dwcp_replica.documents.blocked_edits import Blocked, BlockedEdits
from dwcp_replica.documents.catch_up import DocumentCatchUp
from dwcp_replica.documents.gossip import CLIENTS, CONTROL_MAX
from dwcp_replica.documents.quotas import Quotas
from dwcp_replica.documents.receipt_waiters import ReceiptWaiters
from dwcp_replica.documents.site_quotas import SiteQuotas
from dwcp_replica.durable.document_file import open_document_file
from dwcp_replica.durable.faults import DiskFailure
from dwcp_replica.limits import NodeLimits
from dwcp_replica.net.throttle import BYTE_S, CHECK_S, peer_allowance
from dwcp_replica.node.documents.document_views import DocumentViews
from dwcp_replica.node.documents.document_writer import DocumentWriter
from dwcp_runtime.documents.errors import DocumentFileError, log_failure
from dwcp_runtime.documents.file import Marks
from dwcp_runtime.identity import Ed25519Verifier
from dwcp_runtime.server.waiting import monotonic_ms

TICK_S: Final = 0.1
BLOCKED_CHECK_S: Final = 1.0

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

    `key_of` returns a peer's public key. `allowance` creates a per-member budget of processor time.
    The constructor raises ForeignDirectory if the file cannot be opened.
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
        # The verifier needs no cache, because each operation is checked only once.
        verifier = Ed25519Verifier(remembered_max=0)
        self.rules = Rules(
            self.genesis.hash(), verifier, self.authors, self._failed, on_conflict=self._contested
        )
        file = open_document_file(path)
        self.store = DocumentStore(self.rules)
        self.ages: dict[str, Marks] = {}
        self._sinks: dict[Link, Sink] = {}
        self.gossip = Gossip(self.store, _RANDOM.randrange, self._wake)
        self.catch_up = DocumentCatchUp(self.gossip)
        self._throttle = allowance()
        """Limits the processor time for answering each member's requests."""
        self._sending = allowance()
        """Limits the processor time for sending to each member."""
        self._wasted = allowance()
        """Limits the processor time that each member can waste by sending unusable operations."""
        self._held_back: set[Link] = set()
        self._agreed_numbers: dict[str, int] = {}
        """How many times each document has been compacted, according to the log."""
        self.quotas = Quotas(self.store, self.authors)
        self._blocked = BlockedEdits(self.store)
        self._receipt_waiters = ReceiptWaiters(self.gossip, self._receipt, self._send_receipt)
        self._holders: dict[bytes, set[bytes]] = {}
        """The peers (by public key) that have confirmed each operation that `hand_over` offers."""
        self.writer = DocumentWriter(file, self.store, self._receipt_waiters.saved, metrics)
        self.views = DocumentViews(self.store, self.gossip.partitions, records[-1], metrics)
        self.enter(records[-1], me, signer)

    async def load(self) -> None:
        """Read the documents from the file. Raises DiskFailure."""
        try:
            loaded = self.writer.file.load(self.rules)
            ages = self.writer.file.ages()
        except DocumentFileError as error:
            raise DiskFailure(str(error)) from error
        for document in loaded.store:
            self.store.put(document)
            self.gossip.renewed(document.name)
            self.quotas.measure(document)
            # `ages` records when operations arrived. Drop the entries for operations that were
            # damaged on disk. These operations will be fetched again and treated as new.
            marks = ages.get(document.name, ())
            self.ages[document.name] = tuple(
                (time_s, newest) for time_s, newest in marks if newest in document.graph
            )
        self.ages.update({name: marks for name, marks in ages.items() if name not in self.store})
        self.writer.incomplete = [document for document in loaded.store if len(document.held)]
        if loaded.damaged:
            self._metrics.document_damage.inc(loaded.damaged)
            _log.error("documents-damaged", extra={"rows": loaded.damaged})

    def _failed(self, document: str, operation: bytes, error: Exception) -> None:
        log_failure(document, operation, error)
        self._metrics.internal_errors.inc()

    def _contested(self, document: str, contested: Contested) -> None:
        self.views.merged(document, contested)

    def enter(self, record: EpochRecord, me: int | None, signer: Signer) -> None:
        """Switch to a new cluster configuration, for signing receipts and checking authors."""
        self.authors.add(record)
        self._record = record
        if self.authors.policy is not None and not isinstance(self.quotas, SiteQuotas):
            self.quotas = SiteQuotas(self.store, self.authors)
        self.quotas.share_bytes = share_bytes(record.settings.quota_bytes)
        self.quotas.member_count = len(record.members)
        self.views.enter(record)
        keys = [member.identity for member in record.members]
        self._voters = Voters(record.epoch, scope_of(self.genesis, record), keys)
        self._me = me
        self.signer = signer
        for update in self.gossip.epoch_known(record.epoch):
            self._schedule_save(update)

    def follow_all(
        self, frontiers: Mapping[str, Frontier], devices: Mapping[str, DeviceKeys], newest: int
    ) -> None:
        """Create the documents in `frontiers`, and delete all other documents. See `follow`."""
        for name in {*self.store.names(), *frontiers}:
            self.follow(name, DocumentInfo(frontiers.get(name), devices.get(name)), newest)

    def follow(self, name: str, info: DocumentInfo, newest: int) -> None:
        """Create or delete a document to match the replicated log.

        `newest` is the highest incarnation that the log has given out so far.
        """
        frontier = info.frontier
        old = self.store.find(name)
        incarnation = frontier.incarnation if frontier else 0
        # After a restart, the documents on disk can be ahead of the log replay. Keep a document if
        # the replay has not reached its creation yet.
        if old.incarnation > newest:
            return
        if old.incarnation != incarnation:
            if name in self.store:
                self._forget(old)
            self.gossip.reset(name, incarnation)
        if frontier is not None:
            self._agreed_numbers[name] = frontier.number
        if info.device != self.authors.devices.get(name):
            self.authors.note_device(name, info.device)
            self.quotas.note_device(self.store.find(name))
            # The device's first edits may have come too early, and were refused.
            self.gossip.exchanges.announce(name, self.gossip.opened(name))

    def _forget(self, document: Document) -> None:
        name = document.name
        # Remove the document from the store first, so that we sign no more receipts for it.
        # Otherwise we could sign a receipt for an unsaved operation: `writer.delete` clears the
        # document's list of unsaved operations, and any operation not on that list counts as saved.
        self.store.reset(name, 0)
        self.writer.delete(document)
        self.quotas.remove(name)
        self.ages.pop(name, None)
        self._agreed_numbers.pop(name, None)
        self.views.forget(name)

    def parts(self) -> list[Callable[[], Coroutine[Any, Any, None]]]:
        """The background tasks, such as saving and gossiping. Each can be restarted."""
        return [self.writer.run, self._tick_forever, self._report_blocked_forever]

    def close(self) -> None:
        """Close the file, after all tasks have ended."""
        self.writer.close()

    # --- members and clients --------------------------------------------------------------------

    def connect(self, link: Link, sink: Sink) -> None:
        """Add a connection to a member or a client, until `disconnect`."""
        self._sinks[link] = sink
        self.gossip.connect(link)

    def disconnect(self, link: Link) -> None:
        """A connection has ended."""
        self._sinks.pop(link, None)
        self._receipt_waiters.leave(link)
        self._blocked.leave(link)
        self.gossip.disconnect(link)

    @property
    def misses_a_member(self) -> bool:
        """True if we have fewer connections to peers than there are other members."""
        return len(self.gossip.members()) < len(self._record.members) - 1

    def next_frame(self, member: int) -> bytes | None:
        """Return the next frame for a member or a client.

        If the result is None, wait for `Sink.wake` before calling again. A member can ask for any
        amount of data, so we limit the processor time that we spend on sending to each member.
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
        # The receiver limits our traffic too: it charges us BYTE_S seconds for each byte. If we hit
        # the receiver's limit, our consensus votes would be delayed along with the documents. So we
        # count each byte twice here, in order to hit our own limit first.
        cost_s = time.thread_time() - began_s + 2 * len(frame or b"") * BYTE_S
        self._sending.charge(member, cost_s, monotonic_ms())
        return frame

    def met(self, member: int) -> None:
        """Note that another member has reconnected to us."""
        self.gossip.exchanges.reset_inflow(member)

    def take(self, link: Link, message: GossipMessage | ClientGossip, size_bytes: int) -> None:
        """Handle a message from a member or a client. The caller checks the client's rights."""
        match message:
            case SyncMessage():
                self._receive_sync(link, message, size_bytes)
            case Open(document):
                self.gossip.open(link, document)
            case Close(document):
                self.gossip.close(link, document)
                self._blocked.close(link, document)
            case Subscribe(is_source):
                self.gossip.subscribe(link, is_source=is_source)
            case Follow(prefixes):
                self.gossip.follow(link, prefixes)
            case DeviceQuery():
                raise AssertionError("the main loop answers queries")
            case Claim() if link >= CLIENTS:
                self._receipt_waiters.claim(link, message)
            case Claim() | RootDigest() | Digests() | Versions() | Heads():
                self._answer(link, message, size_bytes)
            case Receipts(receipts):
                self._receipt_waiters.relay(link, receipts)
                for receipt in receipts:  # no signature check, because the link is authenticated
                    self._holders.get(receipt.operation, set()).add(self._key_of(link))
            case _:
                self.gossip.receive(link, message, size_bytes, monotonic_ms())
        if link < CLIENTS and isinstance(message, Digests | Versions | SyncMessage):
            self.catch_up.note(link, message)

    def dropped(self, member: Link, size_bytes: int) -> None:
        """Acknowledge a dropped message, so that flow control does not block its sender."""
        self.gossip.exchanges.dropped(member, size_bytes)

    def _receipt(self, document: str, operation: bytes) -> Receipt | None:
        """Sign a receipt. Returns None if the operation is not durable, or we are not a member."""
        # A client stops resending an edit after d+1 receipts. If we confirmed the edit before it is
        # on disk, a crash could lose it for good.
        graph = self.store.find(document).graph
        if self._me is None or operation in self.writer.pending or operation not in graph:
            return None
        # Sign no receipt for a *late* operation: one so old that a future compaction may drop it
        # (crdt/coverage.py). If we have missed more than one compaction, we cannot tell which
        # operations are late. We then sign no receipts for this document.
        is_behind = graph.compactions + 1 < self._agreed_numbers.get(document, 0)
        if is_behind or graph.is_late(graph.numbers[operation]):
            return None
        return make_receipt(document, operation, self._me, self._voters, self.signer)

    def _send_receipt(self, link: Link, receipt: Receipt) -> None:
        self._sinks[link].receipt(receipt)

    def deliver(self, request: DocumentRequest) -> None:
        """Take operations that came through the log."""
        for data in request.operations:
            try:
                operation = decode_operation(data)
            except msgspec.DecodeError:
                self._metrics.document_refused.labels("malformed").inc()
                continue
            # The client's permission was checked only for `request.document`, so refuse operations
            # on any other document.
            if document_of(operation) != request.document or request.document not in self.store:
                self._metrics.document_refused.labels("document").inc()
            elif self._fitting(request.document, [operation], None):
                author = self._receipt_waiters.claimant(operation.hash())
                deliver = partial(self.gossip.deliver, operation, author=author)
                self._merge_as_sync(request.document, deliver)

    async def hand_over(self) -> None:
        """After our removal from the cluster, offer the documents until d+1 members have them."""
        while names := [document.name for document in self.store if self._unconfirmed(document)]:
            for count, name in enumerate(names, 1):
                heads = self._unconfirmed(self.store.find(name))
                is_repeated = any(head in self._holders for head in heads)
                self._holders |= {head: set() for head in heads if head not in self._holders}
                for link in self.gossip.members():
                    self.gossip.send_control(link, Claim(name, heads))
                    # Members usually have the document already. Send its operations only if an
                    # earlier `Claim` did not bring enough receipts.
                    if is_repeated:
                        self.gossip.exchanges.begin(link, name)
                # Pause regularly, so that the send queues don't overflow. Also pause after the last
                # document, to wait for answers.
                if count == len(names) or count % (CONTROL_MAX // 2) == 0:
                    await asyncio.sleep(TICK_S)

    def _unconfirmed(self, document: Document) -> tuple[bytes, ...]:
        """The document's newest operations (heads) that lack d+1 receipts.

        The heads are enough, because a member stores an operation only after its predecessors.
        """
        keys = set(self._voters.keys)
        d = faulty_max(len(keys), self._record.trust)
        heads = (head for head in document.heads if len(keys & self._holders.get(head, set())) <= d)
        return tuple(heads)[:CLAIMS_MAX]

    # --- work -----------------------------------------------------------------------------------

    def _answer(
        self,
        member: Link,
        message: Claim | RootDigest | Digests | Versions | Heads,
        size_bytes: int,
    ) -> None:
        """Answer a member's request, or drop it if the member has used up its processor time.

        Dropping a request is safe, because clients and members both repeat their requests.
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
        # Ignore a member for a while if it has sent too many unusable operations. Forged operations
        # are cheap to send, but each one costs us a signature check.
        if link < CLIENTS and self._wasted.wait_ms(link, monotonic_ms()):
            self._metrics.gossip_dropped.inc()
            self.dropped(link, size_bytes)
            return
        name = message.document
        if name not in self.store or self.store.find(name).incarnation != message.incarnation:
            message = msgspec.structs.replace(message, operations=())
        # An operation of an unknown epoch waits in memory. If anybody could be its author, a liar
        # could fill the share. We get an honest author's operation again, in a repair.
        known = tuple(filter(partial(self._has_known_author, name), message.operations))
        fitting = self._fitting(name, known, link)
        if len(fitting) < len(message.operations):
            message = msgspec.structs.replace(message, operations=fitting)
        receive = partial(self.gossip.receive, link, message, size_bytes, monotonic_ms())
        merge = self._merge_as_sync if isinstance(message, Push) else self._merge
        update = merge(message.document, receive)
        if link < CLIENTS and len(update.applied) < len(message.operations):
            document = self.store.find(message.document)
            count = sum(not document.has(operation) for operation in message.operations)
            self._wasted.charge(link, count * CHECK_S, monotonic_ms())

    def _has_known_author(self, document: str, operation: Operation) -> bool:
        author = operation.author
        return bool(self.authors.name_of(author) or self.authors.device_of(document, author))

    def _fitting(
        self, document: str, operations: Sequence[Operation], link: Link | None
    ) -> tuple[Operation, ...]:
        """Leave out the new operations that exceed the quota. `link` is None for the log."""
        stored = self.store.find(document)
        new = [operation for operation in operations if not stored.has(operation)]
        member = link if link is not None and link < CLIENTS else None
        sender = b"" if member is None else self._key_of(member)
        in_part = self.quotas.within_part(stored, new, from_member=member is not None)
        fitting = self.quotas.fitting(in_part, from_member=member is not None, sender=sender)
        if len(fitting) == len(new):
            return tuple(operations)
        refused = set(new).difference(fitting)
        self._metrics.document_refused.labels("full").inc(len(refused))
        if link is not None and member is None:
            first = next(filter(refused.__contains__, new))
            self._refuse(link, document, first, is_share=first in in_part)
        return tuple(operation for operation in operations if operation not in refused)

    def _refuse(self, link: Link, document: str, operation: Operation, *, is_share: bool) -> None:
        limit: Limit = "documents-full" if is_share else "device-full"
        name = self.store.find(document).client_of(operation.author)
        client = next((client.key for client in self._record.clients if client.name == name), b"")
        self._metrics.refused(limit, client)
        self._blocked.add(link, document, Blocked(operation.hash(), limit, client))
        text = self.quotas.refusal if is_share else self.quotas.device_refusal
        self.gossip.send_control(link, Denied(document, NO_ROOM, text))

    def make_room(self) -> None:
        """If space is short, drop the operations that cannot be applied yet.

        Such operations usually wait for predecessors, which may never arrive.
        """
        crowded = [
            document for document in self.store if self.quotas.fullness(document.name) >= 7 / 8
        ]
        for document in crowded:
            document.drop_held()
            self.quotas.measure(document)

    def _merge_as_sync(self, document: str, work: Callable[[], DocumentUpdate]) -> DocumentUpdate:
        """Like `_merge`, and count a sync. Use it if operations arrive without an exchange."""
        began_s = time.monotonic()
        update = self._merge(document, work)
        if update.applied:
            self._metrics.synced(time.monotonic() - began_s)
        return update

    def _merge(self, document: str, work: Callable[[], DocumentUpdate]) -> DocumentUpdate:
        """Call `work`, which applies operations to the document. Then schedule them for saving."""
        count = len(self.store.find(document).graph)
        try:
            update = work()
        except Exception:
            # Save the operations that were applied before the error. An operation is assumed to be
            # on disk if it is in the document and not in `writer.pending`. Without this step, we
            # would sign receipts for unsaved operations.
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
        for operation_hash in update.applied:
            operation = document.operation(operation_hash)
            if operation is None:
                continue  # the operation was rolled back after an internal error
            self.writer.add(document, operation, operation_hash)
        self.views.announce(update.document)
        self._metrics.document_operations.inc(len(update.applied))

    async def adopt(self, images: Mapping[str, bytes]) -> None:
        """Replace the old operations of documents with agreed images, and save the result."""
        # Don't yield before the write is queued. An operation that builds on an image must not
        # reach the disk before that image.
        try:
            for name, image in images.items():
                self._adopt(name, image)
        finally:
            await self.writer.rewrite(images.keys())

    def _adopt(self, name: str, image: bytes) -> None:
        document = self.store.document(name)
        held = [operation.hash() for operation in document.held]
        document.adopt(image)
        # The operations in `held` were waiting for predecessors. If the image contains those
        # predecessors, `document.adopt` has now applied the operations, and we must save them.
        released = tuple(
            operation_hash for operation_hash in held if operation_hash in document.graph
        )
        self._schedule_save(DocumentUpdate(name, released))
        self.gossip.renewed(name)
        self.quotas.measure(document)
        self.views.announce(name)

    async def _tick_forever(self) -> None:
        while True:
            self.gossip.tick(monotonic_ms())
            self.catch_up.tick(monotonic_ms())
            durations_ms = self.gossip.exchanges.convergence_ms
            while durations_ms:
                self._metrics.synced(durations_ms.popleft() / 1000)
            await asyncio.sleep(TICK_S if self.gossip.exchanges.is_waiting else RETRY_MS / 1000)

    async def _report_blocked_forever(self) -> None:
        while True:
            await asyncio.sleep(BLOCKED_CHECK_S)
            for limit, client in self._blocked.limits():
                self._metrics.refusals.remember(limit, self._metrics.owners.get(client))

    def _send_again(self, member: Link) -> None:
        self._held_back.remove(member)
        self._wake(member)

    def _wake(self, link: Link) -> None:
        if link in self._sinks:
            self._sinks[link].wake()
