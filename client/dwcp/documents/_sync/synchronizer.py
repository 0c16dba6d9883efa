"""Documents of a client: an offline replica that syncs with the members it reaches.

Edits are made locally, and are durable if the client has a document file. An edit is `local`, and
is resent, until d+1 members have signed receipts. Members cannot forge edits, because each
operation is signed by its author. `synced` waits for the versions of a quorum, which includes one
of those d+1 members.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from dwcp import errors
from dwcp.crdt import DocumentStore, Operation, Outbox, Resolutions, Rules, Voters
from dwcp.crdt.authors import EpochAuthors
from dwcp.crdt.replication import sync
from dwcp.crdt.replication.exchanges import Exchanges
from dwcp.crdt.resign import resign
from dwcp.documents._sync.hooks import Hooks
from dwcp.documents._sync.log_route import LogRoute
from dwcp.documents.errors import DocumentFileFull, log_failure
from dwcp.documents.fetch_image import ImageFetcher
from dwcp.documents.file import DocumentFile
from dwcp.documents.strategies import choose
from dwcp.net.connection import Connection
from dwcp.wire.codes import Code
from dwcp.wire.documents.frontiers import (
    Frontier,
    FrontierGetRequest,
    FrontierResponse,
    image_digest,
)
from dwcp.wire.documents.gossip import (
    CLAIMS_MAX,
    OPENED_MAX,
    READ_DENIED,
    Claim,
    Close,
    Denied,
    ImagePart,
    Open,
    Processed,
    ReplicaGossip,
    decode_replica_gossip,
    encode_gossip,
)
from dwcp.wire.documents.names import DocumentCreateRequest
from dwcp.wire.documents.operations import (
    STAMP_MAX,
    Receipt,
    SyncMessage,
    decode_operation_header,
    encode_document,
)
from dwcp.wire.documents.strategies import StrategiesGetRequest, StrategiesResponse, StrategyRule
from dwcp.wire.operations import DocumentRequest, DocumentResponse
from dwcp.wire.quorum import agreed_values
from dwcp.wire.records import ClientIdentity, Member, scope_of

PATH: Final = "/dwcp/v1/docs/connect"
TICK_S: Final = 0.1
CLAIM_AGAIN_TICKS: Final = 10
CLAIMED_AGAIN_MAX: Final = 64
"""Members remember a claim, so only the oldest are repeated. All could fill a slow link."""
REASONS_MAX: Final = 32
FLUSH_S: Final = 3.0
FOLLOW_MS: Final = 2_000
"""The timeout for fetching agreed values. After it, the request is retried later."""
FOLLOW_S: Final = 60.0
"""The interval between checks of the agreed strategies."""

_log = logging.getLogger("dwcp")


class Synchronizer:
    """The documents of one client. They use separate connections to the members in `via`."""

    def __init__(self, hooks: Hooks, path: Path | None, via: frozenset[str] | None) -> None:
        self._hooks = hooks
        self.author = hooks.author
        self.place = hooks.place
        self.check_running = hooks.check_running
        self.resolutions = Resolutions()
        self.strategies = StrategyFollower(self.resolutions, hooks)
        self._fetcher = ImageFetcher(lambda member, ask: self._send(member, encode_gossip(ask)))
        self._fetching = asyncio.Lock()  # a member sends one image at a time
        self._wakeup = asyncio.Event()
        self.denied: Counter[str] = Counter()
        self.last_denial = ""
        self._refusing: dict[str, set[int]] = {}
        """For open documents, the members that say that this client may not read them."""
        self.log_route = LogRoute()
        self.by_log = self.by_gossip = 0
        """The numbers of operations that the log confirmed, and of edits gossiped instead."""
        self._authors = EpochAuthors(hooks.checker.records.records)
        # A new session for each start: the file may be a copy, or there may be none.
        session = self._session = secrets.randbelow(STAMP_MAX)
        rules = Rules(
            hooks.genesis.hash(), hooks.verifier, self._authors, log_failure, session, _unix_ms
        )
        self._file = None if path is None else DocumentFile(path)
        loaded = None if self._file is None else self._file.load(rules)
        self.store = DocumentStore(rules) if loaded is None else loaded.store
        self.exchanges = Exchanges(self.store, self._send_pending)
        self._via = via
        self._connections: dict[int, Connection[ReplicaGossip]] = {}
        self._connecting: dict[int, asyncio.Task[None]] = {}
        self._outboxes: dict[str, Outbox] = {}
        self._listeners: dict[str, set[asyncio.Event]] = {}
        self._open: set[str] = set()
        self.unread: set[str] = set()
        """The documents that began empty in memory, and for which `synced` has not returned yet."""
        self._behind: set[str] = set()
        """The documents that may have a newer image."""
        self._without_log: set[str] = set()
        """The documents about which the log did not answer at the last try."""
        self._unsaved: list[tuple[str, Operation]] = []
        self._saving: list[tuple[str, Operation]] = []
        self._waiting_for_log: Counter[str] = Counter()
        self._sending: set[asyncio.Task[None]] = set()
        self._loops: tuple[asyncio.Task[None], ...] = ()
        self.is_stopped = False
        self._ticks = 0
        self._editing: list[str] = []
        self._edit_ended = asyncio.Event()
        self.foreign: set[str] = set()
        """The documents that are still those from before a restore.

        They are not synced until `_adopt`. It signs their edits again, and an edit that members got
        in both forms could count twice.
        """
        if self._file is not None and loaded is not None:
            self.foreign = self._file.enter(rules.genesis, (one.name for one in self.store))
            self._restore(loaded.waiting)

    # --- for the client ------------------------------------------------------------------------

    def open(self, name: str) -> None:
        """Keep a document in sync from now on."""
        if name in self._open:
            return
        if len(self._open) >= OPENED_MAX:  # the members would never sync it
            message = f"a client opens at most {OPENED_MAX} documents: use a new client for more"
            raise errors.Refused(Code.RESOURCE_EXHAUSTED, message)
        self._open.add(name)
        if self._file is None:
            self.unread.add(name)
        self._behind.add(name)
        if not self._loops:
            self._loops = (
                self._hooks.start(self._run(), "dwcp-documents"),
                self._hooks.start(self._follow_forever(), "dwcp-document-strategies"),
            )
        self.update_members()
        self._wakeup.set()
        for member in self.connected_members():
            self._begin_sync(member, name)

    def update_members(self) -> None:
        """Connect to exactly the members, and count receipts according to the newest record."""
        records = self._hooks.checker.records
        for record in records.records:
            self._authors.add(record)
        for document in list(self.store):
            self._retry_held(document.name)
        for name, outbox in self._outboxes.items():
            if outbox.voters.epoch != records.current.epoch:
                outbox.change_epoch(self._voters())
                self._request_receipts(name, outbox.unsafe())
        checker = self._hooks.checker
        for former in self._connections.keys() - checker.members:
            self._disconnect(former)
        for member in checker.current:
            peer = checker.peers[member]
            chosen = self._via is None or peer.name in self._via
            if member in self._connections:
                self._connections[member].url = peer.client
            elif chosen:
                self._connections[member] = self._connection(member, peer)

    def reconnect(self) -> None:
        """Connect again, with the client's new key.

        Edits keep their signatures, and members accept them from the same client. If they were
        signed again, an edit that a member already has would count twice.
        """
        for member in list(self._connections):
            self._disconnect(member)
        self.update_members()

    def _disconnect(self, member: int) -> None:
        self._connecting.pop(member).cancel()
        self._connections.pop(member).mark_closed("closed by this client")

    async def conflict_report(self, name: str) -> dict[str, Any]:
        """See Doc.conflict_report."""
        from dwcp.documents._sync.conflict_report import (
            conflict_report,  # imports aiohttp, which is slow
        )

        return await conflict_report(self._hooks, name, self._via)

    def stop(self) -> None:
        """Disconnect, end each `Doc.changes`, and close, while the client keeps running."""
        self.is_stopped = True
        for task in (*self._loops, *self._connecting.values()):
            task.cancel()
        for name in self._listeners:
            self._changed(name)
        self.close()

    async def flush(self) -> None:
        """Wait briefly until the edits that are only in memory are safe."""
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_S):
                while self._only_in_memory():  # noqa: ASYNC110 - each document has its own events
                    await asyncio.sleep(TICK_S)

    def _only_in_memory(self) -> list[str]:
        return [name for name, box in self._outboxes.items() if self._file is None and box.unsafe()]

    def close(self) -> None:
        """Save any unsaved operations, and close the file."""
        for name in self._only_in_memory():
            _log.warning("edits of %r were not safe when it was closed, and may be lost", name)
        for task in self._sending:
            task.cancel()
        if self._file is not None:
            if self._unsaved:
                self._file.append(self._unsaved)
                self._unsaved.clear()
            self._file.close()

    # --- for its documents ---------------------------------------------------------------------

    @property
    def faulty_max(self) -> int:
        """How many members may lie or be down."""
        return self._hooks.checker.faulty_max

    @property
    def epoch(self) -> int:
        """The newest epoch known here."""
        return self._hooks.checker.epoch

    @staticmethod
    def now_ms() -> int:
        """A monotonic clock in milliseconds."""
        return int(time.monotonic() * 1000)

    @property
    def sync_quorum(self) -> int:
        """How many members `synced` waits for: a quorum, unless `via` names fewer.

        Only d+1 members may have a safe edit yet, so any smaller group could lack it.
        """
        checker = self._hooks.checker
        chosen = len(checker.counted(self._connections))
        return max(self.faulty_max + 1, min(checker.quorum, chosen))

    def members_in_sync(self, name: str) -> Iterator[int]:
        """The members that reported the same version as ours.

        A late edit can show in another place after a compaction, so we also need their image,
        unless the log cannot tell us which one is agreed.
        """
        document = self.store.find(name)
        for member in self.connected_members():
            exchange = self.exchanges.find(member, name)
            if exchange is not None and sync.is_equal(document, exchange.state):
                has_image = exchange.state.their_compactions <= document.compactions
                if has_image or name in self._without_log:
                    yield member

    def is_forbidden(self, name: str) -> bool:
        """True if a quorum refuses to show a document. Fewer may lie, or lag behind."""
        checker = self._hooks.checker
        return len(self._refusing.get(name, set()).intersection(checker.current)) >= checker.quorum

    def ask_again(self, name: str) -> None:
        """Ask the members that refused to show a document: the rights may have changed."""
        for member in self._refusing.pop(name, set()).intersection(self.connected_members()):
            self._begin_sync(member, name)

    def describe_connections(self) -> str:
        """Describe which members are connected, or why none can be."""
        if problem := self._hooks.key_problem():
            return problem
        members = self._hooks.checker.counted(self._connections)
        text = f"{len(self.connected_members())} of {len(members)} members connected"
        if self.denied:
            text += f"; refused: {dict(self.denied)}"
        return f"{text}; {self.last_denial}" if self.last_denial else text

    def outbox(self, name: str) -> Outbox:
        """The operations that wait for receipts."""
        if name not in self._outboxes:
            self._outboxes[name] = Outbox(name, self._voters(), self._hooks.verifier)
        return self._outboxes[name]

    def publish(self, name: str, operations: list[Operation]) -> None:
        """Store our own operations durably, then send them."""
        self.check_running()  # a child must never send edits under its parent's session
        hashes = [operation.hash() for operation in operations]
        # Save before sending. After a crash, the client would otherwise sign another operation with
        # the same counter, which looks like an attack.
        if self._file is not None:
            own = [(name, operation) for operation in operations]
            try:
                self._file.append([*self._saving, *self._unsaved, *own], hashes)  # with their past
            except errors.NotExecuted:  # the disk is full; the next sync must not send the edit
                self.store.document(name).take_back(len(operations))
                raise
            self._saving = []
            self._unsaved = []
        for operation in operations:
            self.outbox(name).add(operation)
        self._changed(name)
        if self._is_draft(name):
            self._ask_log(name)
        else:
            self._route(name, operations)

    def _route(self, name: str, operations: list[Operation]) -> None:
        protocol = self._hooks.checker.records.current.protocol
        if protocol == "raft" and self.log_route.is_open(self.now_ms()):
            task = asyncio.create_task(self._send_by_log(name, operations))
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)
        else:
            self._gossip(name, operations)

    @contextmanager
    def editing(self, name: str) -> Iterator[None]:
        """Hold back received changes during an edit. A `SyncClient`'s loop runs meanwhile."""
        if name in self.unread and not len(self.store.find(name).graph):
            _log.warning("older values of %r may hide this edit: await doc.synced() first", name)
        self._editing.append(name)
        try:
            yield
        finally:
            self._editing.remove(name)
            self._edit_ended.set()
            self._retry_held(name)

    async def until_no_edit(self) -> None:
        """Every task must await this just before it shows or changes a document's content."""
        while self._editing:
            self._edit_ended.clear()
            await self._edit_ended.wait()

    def connected_members(self) -> list[int]:
        """The members that are connected."""
        connections = self._hooks.checker.counted(self._connections)
        return [member for member, connection in connections.items() if connection.up]

    def discard(self, name: str) -> None:
        """Close a deleted document, and remove its copy. Its `Doc`s raise from now on."""
        outbox = self.outbox(name)
        outbox.is_deleted = True
        if gone := [operation.hash() for operation in outbox.unsafe()]:
            _log.warning("%r was deleted, with %d edits that were not safe", name, len(gone))
        del self._outboxes[name]
        self.store.reset(name, 0)
        self.exchanges.reset(name)
        self.resolutions.forget(name)
        for names in (self._open, self._behind, self._without_log, self.foreign, self.unread):
            names.discard(name)
        for member in self._connections:
            self._send(member, encode_gossip(Close(name)))
        try:
            self._rewrite(name, gone)
        except DocumentFileFull as error:  # raising it would say that nothing was deleted
            _log.warning("%r was deleted, but its local copy remains: %s", name, error)
            self._changed(name)

    def listen(self, name: str) -> asyncio.Event:
        """An event that is set whenever the document's state changes."""
        event = asyncio.Event()
        self._listeners.setdefault(name, set()).add(event)
        return event

    def unlisten(self, name: str, event: asyncio.Event) -> None:
        """Stop setting this event."""
        self._listeners[name].discard(event)
        if not self._listeners[name]:
            del self._listeners[name]

    # --- internals -----------------------------------------------------------------------------

    async def _follow_forever(self) -> None:
        while True:
            self._wakeup.clear()
            behind = sorted(self._behind)
            self._behind = set()
            await asyncio.gather(self.strategies.follow(FOLLOW_MS), *map(self._follow, behind))
            with suppress(TimeoutError):
                async with asyncio.timeout(FOLLOW_S):
                    await self._wakeup.wait()

    def _is_draft(self, name: str) -> bool:
        """True if no member would accept the document's edits as they are signed."""
        return name in self.foreign or not self.store.find(name).incarnation

    def _ask_log(self, name: str) -> None:
        if name not in self._behind:  # otherwise the next try is due within a second
            self._behind.add(name)
            self._wakeup.set()

    async def _follow(self, name: str) -> None:
        """Catch up with what the log says about a document. Its first edit creates it."""
        if name not in self._open:
            return
        outbox = self.outbox(name)
        document = self.store.document(name)
        # One request, so that a log that answers too late still creates the document.
        # After a restore, the document may be newer than the backup. Its offline edits must stay.
        is_new = self._is_draft(name) and outbox.unsafe()
        request = DocumentCreateRequest(name) if is_new else FrontierGetRequest(name)
        try:
            _, agreed = await self._hooks.ask(request, FrontierResponse, FOLLOW_MS)
        except errors.DWCPError as error:
            await self.until_no_edit()
            if not outbox.is_deleted:
                self._follow_members(name, error)
            return
        self._without_log.discard(name)
        frontier = agreed.frontier or Frontier((), b"", 0)
        is_deleted = not is_new and document.incarnation not in (0, frontier.incarnation)
        image = document.image if frontier.number else None
        if frontier.number and not is_deleted and image_digest(image or b"") != frontier.image:
            async with self._fetching:
                image = await self._fetcher.obtain(self.connected_members(), document, frontier)
        await self.until_no_edit()
        if outbox.is_deleted:
            return
        if is_deleted:
            self.discard(name)
        elif frontier.number and image is None:
            self._behind.add(name)
        elif agreed.frontier and (image is not document.image or self._is_draft(name)):
            self._adopt(name, frontier.incarnation, image)

    def _follow_members(self, name: str, error: errors.DWCPError) -> None:
        """Without the log, take an existing document's incarnation from d+1 members."""
        self._behind.add(name)
        self._without_log.add(name)
        self._changed(name)
        if not self.store.find(name).incarnation:
            exchanges = (self.exchanges.find(one, name) for one in self.connected_members())
            named = agreed_values(
                (one.their_incarnation for one in exchanges if one), self.faulty_max
            )
            if incarnation := max(named, default=0):
                self._adopt(name, incarnation, None)
            else:
                self.last_denial = f"{name!r} is new, and creating it failed: {error}"

    def _adopt(self, name: str, incarnation: int, image: bytes | None) -> None:
        """Replace a document's operations by an agreed image. Later ones stay as they are.

        A draft loses all operations. Those that are not confirmed are signed again.
        """
        old = self.store.document(name)
        outbox = self.outbox(name)
        is_draft = self._is_draft(name)
        document = self.store.reset(name, incarnation) if is_draft else old
        document.adopt(image)
        unsafe = outbox.unsafe()
        doubtful = outbox.doubtful
        if is_draft:
            # No member has the drafts of this run, whatever the image says about their stamps.
            left = [one for one in unsafe if self._is_of_this_run(one) or not document.has(one)]
            if count := sum(
                not document.has(one) for one in set(old.operations()).difference(left)
            ):
                _log.warning("the cluster's backup lacked %d edits of %r", count, name)
            signer, epoch = self.author()
            # A new key is not valid in the epochs for which the old one has signed.
            is_same_key = all(edit.author == signer.public_key for edit in left)
            keeps_epochs = is_same_key and name not in self.foreign
            new_epoch = None if keeps_epochs else epoch
            repeated = resign(document, left, signer, new_epoch, self._session)
            outbox.replace(left, repeated)
        outbox.compacted(document.graph.coverage)
        if outbox.doubtful > doubtful:
            _log.warning("%d edits of %r came too late, and may be lost", outbox.doubtful, name)
        self._rewrite(name, [one.hash() for one in unsafe], outbox.unsafe())
        if is_draft:
            self.foreign.discard(name)
            self.exchanges.reset(name)
            for member in self.connected_members():
                self._begin_sync(member, name)
            self._route(name, outbox.unsafe())
        else:
            self._gossip(name, outbox.unsafe())

    def _is_of_this_run(self, operation: Operation) -> bool:
        return decode_operation_header(operation.body).session == self._session

    def _rewrite(self, name: str, gone: list[bytes], waiting: Sequence[Operation] = ()) -> None:
        # In place: a write that still waits for the file must not bring old rows back.
        for items in (self._unsaved, self._saving):
            items[:] = [item for item in items if item[0] != name]
        if self._file is not None:
            self._file.replace(self.store.find(name).parts(), gone, [one.hash() for one in waiting])
        self._changed(name)

    def _connection(self, number: int, peer: Member) -> Connection[ReplicaGossip]:
        hooks = self._hooks
        connection = Connection(
            member=number,
            identity=peer.identity,
            url=peer.client,
            certificate=peer.certificate,
            authority=hooks.authority,
            answer=hooks.answer,
            on_change=self._on_change,
            on_message=self.on_message,
            path=PATH,
            decode=decode_replica_gossip,
            until_ready=self.until_no_edit,
        )
        self._connecting[number] = hooks.start(connection.run(), f"dwcp-documents-{number}")
        return connection

    def _voters(self) -> Voters:
        record = self._hooks.checker.records.current
        keys = [member.identity for member in record.members]
        return Voters(record.epoch, scope_of(self._hooks.genesis, record), keys, record.trust)

    def _restore(self, waiting: frozenset[bytes]) -> None:
        """Refill the outboxes with the operations that were unconfirmed at the last close."""
        for document in self.store:
            for name in document.graph.hashes:
                operation = document.operation(name) if name in waiting else None
                if operation is not None:
                    self.outbox(document.name).add(operation)

    async def _send_by_log(self, name: str, operations: list[Operation]) -> None:
        """Send edits through the log, or by gossip if the log does not accept them."""
        self._waiting_for_log[name] += 1
        try:
            return await self._log_each(name, operations)
        finally:
            self._waiting_for_log -= Counter([name])

    async def _log_each(self, name: str, operations: list[Operation]) -> None:
        for operation in operations:  # send each separately: one operation can fill an envelope
            request = DocumentRequest(name, (encode_document(operation),))
            began_ms = self.now_ms()
            self.log_route.sent(began_ms)
            deadline_ms = self.log_route.deadline_ms
            try:
                await self._hooks.ask(request, DocumentResponse, deadline_ms)
            except errors.DWCPError:
                self.log_route.missed(self.now_ms())
                self.by_gossip += 1
                return self._gossip(name, operations)
            self.log_route.confirmed(self.now_ms() - began_ms)
            self.by_log += 1
        return self._request_receipts(name, operations)

    def _gossip(self, name: str, operations: Sequence[Operation]) -> None:
        if name in self._outboxes and not self._is_draft(name):
            self.exchanges.announce(name, self._connections)
            self._request_receipts(name, operations)

    @property
    def _needs_relay(self) -> bool:
        """True if the connected members must fetch the receipts of others, once for each claim."""
        return len(self.connected_members()) <= self.faulty_max

    def _request_receipts(self, name: str, operations: Sequence[Operation], *only: int) -> None:
        """Ask all members, or `only` these."""
        hashes = tuple(operation.hash() for operation in operations)
        for at in range(0, len(hashes), CLAIMS_MAX):
            frame = encode_gossip(Claim(name, hashes[at : at + CLAIMS_MAX], self._needs_relay))
            for member in only or self._connections:
                self._send(member, frame)

    def _on_change(self, member: int, up: bool) -> None:
        if not up:
            self.exchanges.remove(member)
            return
        self.exchanges.add(member)
        self.exchanges.reset_inflow(member)
        if self._open:  # the log may have named an image before any member was connected
            self._wakeup.set()
        for name in sorted(self._open):
            self._begin_sync(member, name)
            self._request_receipts(name, self.outbox(name).unsafe(), member)

    def _send(self, member: int, frame: bytes) -> None:
        if member in self._connections:
            self._connections[member].send(frame)

    def _begin_sync(self, member: int, name: str) -> None:
        if name not in self.foreign:
            self._connections[member].send(encode_gossip(Open(name)))
            self.exchanges.begin(member, name, self.now_ms())

    def on_message(self, member: int, message: ReplicaGossip) -> None:
        """Process a message from a member."""
        match message:
            case SyncMessage():
                self._on_sync_message(member, message)
            case Processed():
                self.exchanges.processed(member, message)
            case Receipt():
                self._on_receipt(message)
            case ImagePart():
                self._fetcher.take(member, message)
            case Denied(name, reason, text):
                if reason == READ_DENIED and name in self._open:
                    self._refusing.setdefault(name, set()).add(member)
                    self._changed(name)
                # A liar could invent any number of reasons.
                self.denied[reason if len(self.denied) < REASONS_MAX else "other"] += 1
                self.last_denial = f"a member says: {text!r}"

    def _on_sync_message(self, member: int, message: SyncMessage) -> None:
        name = message.document
        size_bytes = len(encode_gossip(message))  # as the member counts, or its window would close
        # Otherwise a member could fill this client with documents that it never opened.
        if name not in self._open or name in self.foreign:
            self.exchanges.dropped(member, size_bytes)
            return
        document = self.store.find(name)
        if message.incarnation != document.incarnation:
            # Only a hint: the log decides.
            self._ask_log(name)
        if not document.incarnation:  # a liar may have kept the drafts of a deleted document
            message = msgspec.structs.replace(message, operations=())
        if self._authors.policy is not None:
            message = msgspec.structs.replace(message, operations=self._vouched(member, message))
        heard = self.exchanges.receive(member, message, size_bytes, self.now_ms())
        self._store_received(name, heard.applied)
        self._changed(name)
        if message.summary is not None and message.summary.compactions > document.compactions:
            self._behind.add(name)  # only a hint: the log says which image is agreed
        for epoch in document.held.epochs():
            self._hooks.heard_of(epoch)

    def _vouched(self, member: int, message: SyncMessage) -> tuple[Operation, ...]:
        """The operations that are safe to build on, in a cluster of sites.

        A hostile site could show us edits of its own that all honest members refuse. Our next edits
        would follow them, and never be confirmed. So we wait until another site sends them.
        """
        authors = self._authors
        sender = self._hooks.checker.peers[member].identity
        signer, _ = self.author()
        ours = authors.site_of(signer.public_key)
        kept = []
        for operation in message.operations:
            site = authors.site_of(operation.author)
            if site is None:  # it comes again when we know its author's record
                with suppress(msgspec.DecodeError):
                    self._hooks.heard_of(decode_operation_header(operation.body).epoch)
            elif site == ours or authors.vouches(sender, operation.author):
                kept.append(operation)
        return tuple(kept)

    def _retry_held(self, name: str) -> None:
        """Apply the operations that have waited for the record of their epoch."""
        if name not in self._editing:
            self._store_received(name, self.store.find(name).epoch_known(self.epoch))

    def _store_received(self, name: str, applied: Sequence[bytes]) -> None:
        """Queue received operations for the file, and notify the document's listeners."""
        if not applied:
            return
        if self._file is not None:
            operations = map(self.store.document(name).operation, applied)
            self._unsaved += [(name, one) for one in operations if one is not None]
        self._changed(name)

    def _on_receipt(self, receipt: Receipt) -> None:
        outbox = self._outboxes.get(receipt.document)
        if outbox is None:
            return
        if receipt.epoch > outbox.voters.epoch:
            self._hooks.heard_of(receipt.epoch)
        elif outbox.receive(receipt):
            if self._file is not None:
                self._file.safe([receipt.operation])
            self._changed(receipt.document)

    def _changed(self, name: str) -> None:
        for event in self._listeners.get(name, ()):
            event.set()

    def _send_pending(self, member: int) -> None:
        while (frame := self.exchanges.next_frame(member, self.now_ms())) is not None:
            self._send(member, frame)

    async def _run(self) -> None:
        """Detect lost messages, request receipts again, and save received operations."""
        while True:
            await asyncio.sleep(TICK_S)
            self.exchanges.tick(self.now_ms())
            self._ticks += 1
            if self._ticks % CLAIM_AGAIN_TICKS == 0:
                if self._behind:
                    self._wakeup.set()
                count = CLAIMS_MAX if self._needs_relay else CLAIMED_AGAIN_MAX
                for name, outbox in self._outboxes.items():
                    repeat = self._request_receipts if self._waiting_for_log[name] else self._gossip
                    if oldest := outbox.unsafe()[:count]:
                        repeat(name, oldest)
            if self._unsaved and self._file is not None:
                self._saving, self._unsaved = self._unsaved, []
                await asyncio.to_thread(self._file.append, self._saving)
                self._saving = []


def _unix_ms() -> int:
    """The stamp for a new edit. A wrong clock matters only as dwcp.crdt.coverage says."""
    return min(time.time_ns() // 1_000_000, STAMP_MAX // 2)


class StrategyFollower:
    """Keeps a client's conflict strategies equal to those that the members agreed on."""

    def __init__(self, resolutions: Resolutions, hooks: Hooks) -> None:
        self._resolutions = resolutions
        self._hooks = hooks
        self._rules: tuple[StrategyRule, ...] = ()
        self._clients: tuple[ClientIdentity, ...] = hooks.checker.records.current.clients

    async def follow(self, timeout_ms: int) -> bool:
        """Fetch and apply the agreed strategies. On a timeout, keep the old ones; return False."""
        try:
            _, agreed = await self._hooks.ask(
                StrategiesGetRequest(), StrategiesResponse, timeout_ms
            )
        except errors.DWCPError:
            return False
        rules = agreed.settings.rules
        record = self._hooks.checker.records.current
        if (rules, record.clients) != (self._rules, self._clients):
            self._rules, self._clients = rules, record.clients
            chosen = choose(rules, record)
            for problem in chosen.problems:
                _log.warning("a conflict strategy cannot be used here: %s", problem)
            self._resolutions.follow(chosen.strategies)
        return True
