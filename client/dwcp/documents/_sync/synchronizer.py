"""Keeps a client's copies of shared documents in sync with the members. `Doc` is built on this.

An edit changes the local copy at once, and becomes a signed operation:

    edit --> file, if any --> outbox --> the log, or gossip --> d+1 receipts --> safe

The operation goes through the cluster's consensus log, or directly to the members (*gossip*). Each
member that stores it returns a signed receipt. With d+1 receipts, the operation is *safe*. Until
then, we resend it from the *outbox*.

One member also sends us the operations of other clients. Signatures prevent forgery. `Doc.synced`
waits until we are in sync with a quorum. That is enough to learn of the safe operations: each is
stored on d+1 members, and every quorum includes at least one of those members.

`_follow` reads two facts about each document from the log:

- The incarnation. Members accept an edit only if it is signed for the right incarnation. Until the
  client knows that number, the local copy is a *draft*, whose edits must be signed again later.
- The digest of the image.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, Final

import msgspec

from dwcp import errors
from dwcp.documents._sync.client_file import ClientFile
from dwcp.documents._sync.edit_sender import EditSender, now_ms
from dwcp.documents._sync.hooks import Hooks
from dwcp.documents._sync.member_connections import MemberConnections
from dwcp.documents._sync.push_source import PushSource
from dwcp.documents._sync.state import Denials, EditsInProgress, Handle, TrackedDocument
from dwcp.documents._sync.strategy_follower import StrategyFollower
from dwcp.documents.unsent import discardable
from dwcp_protocol.crdt import (
    BadEdit,
    Document,
    DocumentStore,
    Operation,
    Outbox,
    Resolutions,
    Rules,
    Voters,
)
from dwcp_protocol.crdt.authors import CurrentAuthors, EpochAuthors
from dwcp_protocol.crdt.replication import sync
from dwcp_protocol.crdt.replication.exchanges import Exchanges
from dwcp_protocol.crdt.resign import resign
from dwcp_protocol.messages.codes import Code
from dwcp_protocol.messages.documents.frontiers import (
    Frontier,
    FrontierGetRequest,
    FrontierResponse,
    image_digest,
)
from dwcp_protocol.messages.documents.gossip import (
    OPENED_MAX,
    READ_DENIED,
    Close,
    Denied,
    Heads,
    ImagePart,
    Open,
    Processed,
    ReplicaGossip,
    encode_gossip,
)
from dwcp_protocol.messages.documents.names import DocumentCreateRequest
from dwcp_protocol.messages.documents.operations import (
    STAMP_MAX,
    Receipt,
    SyncMessage,
    decode_operation_header,
)
from dwcp_protocol.messages.quorum import agreed_values
from dwcp_protocol.messages.records import scope_of
from dwcp_protocol.messages.signing import Signer
from dwcp_runtime.documents.errors import DocumentFileFull, log_failure
from dwcp_runtime.documents.fetch_image import ImageFetcher

TICK_S: Final = 0.1
CHECK_S: Final = 1.0
"""How often we look for edits that still wait for receipts."""
FLUSH_S: Final = 3.0
FOLLOW_MS: Final = 2_000
"""The timeout for reading from the log. A request that times out is retried later."""
FOLLOW_AGAIN_MS: Final = 10_000
"""The timeout of a retry. With short ones, a fleet would keep a busy log from ever answering."""

_log = logging.getLogger("dwcp")


class Synchronizer:
    """Syncs all documents of one client.

    It opens its own connections to the members named in `via`, or to all members if `via` is None.
    """

    def __init__(self, hooks: Hooks, file: ClientFile | None, via: frozenset[str] | None) -> None:
        self._hooks = hooks
        self.author = hooks.author
        self.place = hooks.place
        self.check_running = hooks.check_running
        self.resolutions = Resolutions()
        self._file = file
        if self._file is not None:
            # The client's directory may be read-only, and then has only the records of its export.
            hooks.learn(self._file.records(hooks.genesis.hash()))
        self.strategies = StrategyFollower(self.resolutions, hooks, self._file, self._all_changed)
        self._fetcher = ImageFetcher(
            lambda member, ask: self.members.send(member, encode_gossip(ask))
        )
        self._fetching = asyncio.Lock()  # a member sends one image at a time
        self._wakeup = asyncio.Event()
        self.denials = Denials()
        self._authors = EpochAuthors(hooks.checker.records.records)
        # A session is a sequence of our operations, each building on the previous one. Each run of
        # the program starts a new session. To continue the old session, we would need its last
        # operation, but our file may be outdated or missing.
        session = secrets.randbelow(STAMP_MAX)
        rules = Rules(
            hooks.genesis.hash(), hooks.verifier, self._authors, log_failure, session, _unix_ms
        )
        loaded = None if self._file is None else self._file.load(rules)
        self.store = DocumentStore(rules) if loaded is None else loaded.store
        self.exchanges = Exchanges(self.store, self._send_pending)
        self.edits = EditsInProgress()
        self.members = MemberConnections(
            hooks,
            via,
            on_change=self._on_change,
            on_message=self.on_message,
            until_ready=self.edits.until_none,
        )
        self.source = PushSource(self.members.send)
        self.sender = EditSender(hooks, self.members, self.exchanges, self.source, self._may_send)
        self._tracked: dict[str, TrackedDocument] = {}
        # Listeners are kept outside `_tracked`. A deleted document is removed from `_tracked`, but
        # its listeners must still be notified.
        self._listeners: dict[str, set[asyncio.Event]] = {}
        self._loops: tuple[asyncio.Task[None], ...] = ()
        self.is_stopped = False
        if self._file is not None and loaded is not None:
            current_authors = CurrentAuthors(self._authors, hooks.author)
            names = (document.name for document in self.store)
            for name in self._file.enter(rules.genesis, names):
                self._track(name).is_foreign = True
                self.store.find(name).rules = replace(rules, authors=current_authors)
            self._restore(loaded.waiting)
            self._sync_in_background()

    # --- for the client ------------------------------------------------------------------------

    def open(self, name: str) -> None:
        """Keep a document in sync from now on."""
        if self._find_open(name) is None:
            if len(self._open_names()) >= OPENED_MAX:  # the members would never sync it
                self._make_room()
            self._start_syncing(name)
            self.update_members()
        self._tracked[name].is_in_background = False

    def _make_room(self) -> None:
        """Pause a background document, so that the application can open another one."""
        for name, tracked in self._tracked.items():
            if tracked.is_in_background:
                self._stop_syncing(name)
                return
        message = f"a client opens at most {OPENED_MAX} documents: close some with `Doc.close`"
        raise errors.Refused(Code.RESOURCE_EXHAUSTED, message)

    def unsent_names(self) -> list[str]:
        """The documents with edits that are not safe yet."""
        return sorted(name for name, tracked in self._tracked.items() if tracked.outbox.unsafe())

    def _sync_in_background(self) -> None:
        """Sync the documents that the application does not use, while they have unsent edits."""
        for name, tracked in list(self._tracked.items()):
            if tracked.is_in_background and not tracked.outbox.unsafe():
                self._stop_syncing(name)
        room = OPENED_MAX - len(self._open_names())
        waiting = [name for name in self.unsent_names() if self._find_open(name) is None][:room]
        for name in waiting:
            self._start_syncing(name)
            self._tracked[name].is_in_background = True
        if waiting:
            self.update_members()

    def _stop_syncing(self, name: str) -> None:
        tracked = self._tracked[name]
        tracked.is_open = False
        tracked.is_in_background = False
        tracked.refusing.clear()
        self._end_exchanges(name)
        if self._file is None and not tracked.outbox.unsafe():
            del self._tracked[name]
            self.store.reset(name, 0)
            self.resolutions.forget(name)
            # The next copy starts empty, so it cannot continue the session of this one.
            self.store.rules = _with_new_session(self.store.rules)

    def _end_exchanges(self, name: str) -> None:
        self.exchanges.reset(name)
        for member in self.members:
            self.members.send(member, encode_gossip(Close(name)))

    def _start_syncing(self, name: str) -> None:
        tracked = self._track(name)
        tracked.is_open = True
        tracked.is_unread = self._file is None
        tracked.is_behind = True
        self.strategies.make_due()
        if not self._loops:
            self._loops = (
                self._hooks.start(self._run(), "dwcp-documents"),
                self._hooks.start(self._follow_forever(), "dwcp-document-strategies"),
            )
        self._wakeup.set()
        for member in self.members.connected():
            self._begin_sync(member, name)

    def update_members(self) -> None:
        """Switch to the newest epoch: connect to its members, and accept only their receipts."""
        records = self._hooks.checker.records
        self._save_records()  # before any operation of the new epoch is saved
        for record in records.records:
            self._authors.add(record)
        for document in list(self.store):
            self._retry_held(document.name)
            self._changed(document.name)  # our right to write it may have changed
        for name, tracked in self._tracked.items():
            outbox = tracked.outbox
            if outbox.voters.epoch != records.current.epoch:
                outbox.change_epoch(self._voters())
                self.sender.request_receipts(name, outbox.unsafe())
        self.members.update()

    def _subscribe(self, member: int) -> None:
        """Tell a member that has just connected whether it is our source."""
        checker = self._hooks.checker
        # Only a member of our own site can send us the edits of all sites (see `_vouched`).
        site = self._authors.site_of(checker.peers[member].identity)
        signer, _ = self.author()
        is_ours = site is not None and site == self._authors.site_of(signer.public_key)
        self.source.add(member, is_preferred=is_ours)

    def _save_records(self) -> None:
        if self._file is not None:
            self._file.save_records(self._hooks.checker.records)

    def reconnect(self) -> None:
        """Reconnect after the client's signing key has changed.

        Pending edits keep their old signatures, which members still accept. If we signed an edit
        again, a member that already has the original would apply the edit twice.
        """
        self.members.disconnect_all()
        self.update_members()

    async def conflict_report(self, name: str) -> dict[str, Any]:
        """See Doc.conflict_report."""
        from dwcp.documents._sync.conflict_report import (
            conflict_report,  # imports aiohttp, which is slow
        )

        return await conflict_report(self._hooks, name, self.members.via)

    def stop(self) -> None:
        """Stop syncing, and end all `Doc.changes` iterators. The client itself keeps running."""
        self.is_stopped = True
        self.members.stop()
        for task in self._loops:
            task.cancel()
        self._all_changed()
        self.close()

    async def flush(self) -> None:
        """Wait up to FLUSH_S for edits that are only in memory, or are sent in the background."""
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_S):
                # Poll, because each document has its own events.
                while self._only_in_memory() or self._is_sending_in_background():  # noqa: ASYNC110
                    await asyncio.sleep(TICK_S)

    def _is_sending_in_background(self) -> bool:
        """True if saved edits are on their way. Short programs would otherwise never send them."""
        return bool(self.members.connected()) and any(
            self._tracked[name].is_in_background and self.may_write(name)
            for name in self.unsent_names()
        )

    def _only_in_memory(self) -> list[str]:
        if self._file is not None:
            return []
        return self.unsent_names()

    def close(self) -> None:
        """Save any unsaved operations, and close the file."""
        for name in self._only_in_memory():
            _log.warning("edits of %r were not safe when the client closed, and may be lost", name)
        self.sender.stop()
        if self._file is not None:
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

    @property
    def sync_quorum(self) -> int:
        """How many members `Doc.synced` waits for: a quorum, unless `via` names fewer.

        A safe edit may have reached only d+1 members so far. A group that is smaller than a quorum
        might include none of them.
        """
        quorum = self._hooks.checker.quorum
        return max(self.faulty_max + 1, min(quorum, self.members.chosen_count))

    def members_in_sync(self, name: str) -> Iterator[int]:
        """The members that have nothing of the document that we lack.

        We must have all operations that a member reported. One with a newer image does not count,
        because that image may change the document's content. We skip the image check while the log
        is unavailable, because we need the log to verify a newer image.
        """
        document = self.store.find(name)
        for member in self.members.connected():
            exchange = self.exchanges.find(member, name)
            if exchange is not None and sync.has_all_of_peer(document, exchange.state):
                has_image = exchange.state.their_compactions <= document.compactions
                if has_image or self._track(name).is_without_log:
                    yield member

    def is_forbidden(self, name: str) -> bool:
        """True if a quorum denies us read access. A smaller group could be lying or out of date."""
        checker = self._hooks.checker
        refusing = self._track(name).refusing.intersection(checker.current)
        return len(refusing) >= checker.quorum

    def ask_again(self, name: str) -> None:
        """Ask the members for their versions, also those that have denied us read access."""
        tracked = self._find_open(name)
        if tracked is None:
            return
        refusing = tracked.refusing.intersection(self.members.connected())
        tracked.refusing.clear()
        for member in self.members.connected():
            if member in refusing:
                self._begin_sync(member, name)
            elif not tracked.is_foreign:
                self.exchanges.begin(member, name)

    def may_write(self, name: str) -> bool:
        """True if this client may edit the document in the newest known epoch."""
        signer, epoch = self.author()
        return bool(self._authors.may_write(name, signer.public_key, epoch))

    def is_unread(self, name: str) -> bool:
        """True if the local copy started out empty, and no `Doc.synced` has completed yet."""
        return name in self._tracked and self._tracked[name].is_unread

    def mark_read(self, name: str) -> None:
        """Note that `Doc.synced` has returned."""
        self._track(name).is_unread = False

    def describe_connections(self) -> str:
        """Say how many members are connected, or why the client cannot connect."""
        if problem := self._hooks.key_problem():
            return problem
        text = f"{len(self.members.connected())} of {self.members.chosen_count} members connected"
        return "; ".join([text, *self.denials.describe()])

    def outbox(self, name: str) -> Outbox:
        """The operations that wait for receipts."""
        return self._track(name).outbox

    def author_of(self, name: str) -> tuple[Signer, int]:
        """The key and the epoch for a new edit of this document."""
        signer, epoch = self.author()
        if self._track(name).is_foreign:
            # A restored cluster counts from epoch 0 again, but an edit cannot have a lower epoch
            # than its predecessors. `_sign_again` sets the real epoch before the edit is sent.
            graph = self.store.find(name).graph
            epoch = max((graph.links(head).epoch for head in graph.heads), default=epoch)
        return signer, epoch

    def publish(self, name: str, operations: list[Operation]) -> None:
        """Store our own operations durably, then send them."""
        self.check_running()  # a forked process must never send edits under its parent's session
        # Save before sending. Our operations are numbered. If we sent number 5 and then failed to
        # save it, we could later sign a different number 5, which would look like an attack.
        if self._file is not None:
            try:
                self._file.save_own(name, operations)
            except errors.NotExecuted:  # the disk is full: undo the edit, so that it is never sent
                self.store.document(name).take_back(operations)
                raise
        for operation in operations:
            self.outbox(name).add(operation)
        self._changed(name)
        if self._is_draft(name):
            self._ask_log(name)
        else:
            self.sender.send(name, operations)

    @contextmanager
    def editing(self, name: str) -> Iterator[None]:
        """Delay incoming changes until the edit has ended.

        This matters for a `SyncClient`, whose event loop keeps running on another thread.
        """
        if self.is_unread(name) and not len(self.store.find(name).graph):
            _log.warning(
                "existing values of %r may override this edit: await doc.synced() first", name
            )
        self.edits.begin(name)
        try:
            yield
        finally:
            self.edits.end(name)
            self._retry_held(name)

    def discard(self, name: str) -> None:
        """Remove the local copy of a deleted document. Using its `Doc` then raises an error."""
        outbox = self.outbox(name)
        outbox.is_deleted = True
        if gone := [operation.hash() for operation in outbox.unsafe()]:
            _log.warning("%r was deleted, with %d edits that were not safe", name, len(gone))
        del self._tracked[name]
        self.store.reset(name, 0)
        self._end_exchanges(name)
        self.resolutions.forget(name)
        try:
            self._rewrite(name, gone)
        except DocumentFileFull as error:  # don't raise: the caller would think the deletion failed
            _log.warning("%r was deleted, but its local copy remains: %s", name, error)
            self._changed(name)

    def handle(self, name: str) -> Handle:
        """The state that a new `Doc` shares with the other open ones of this name."""
        return self._track(name).handle

    def close_document(self, name: str) -> None:
        """See Doc.close."""
        self._check_not_editing(name)
        tracked = self._tracked[name]
        tracked.handle.is_closed = True
        tracked.handle = Handle()
        if tracked.outbox.unsafe():
            tracked.is_in_background = True
        else:
            self._stop_syncing(name)
        self._changed(name)

    def discard_unsent(self, name: str) -> int:
        """See Doc.discard_unsent."""
        self.check_running()
        self._check_not_editing(name)
        tracked = self._tracked[name]
        document = self.store.document(name)
        operations = discardable(document, tracked.outbox.unsafe())
        if not operations:
            return 0
        if self._file is not None:  # first, so that nothing changes if the disk is full
            self._file.remove_own(name, operations)
        tracked.outbox.remove(operations)
        tracked.handle.discarded += len(operations)
        document.take_back(operations)
        # A member may have a discarded operation. If we continued its session, the session would
        # fork, and an image with one branch would claim to contain the other.
        document.rules = _with_new_session(document.rules)
        self._end_exchanges(name)  # the members must forget which operations we had
        for member in self.members.connected():
            self._begin_sync(member, name)
        self._changed(name)
        return len(operations)

    def _check_not_editing(self, name: str) -> None:
        if name in self.edits:
            raise BadEdit(f"{name!r} is being edited: end the `with doc.edit()` block first")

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

    def _track(self, name: str) -> TrackedDocument:
        """Return a document's entry in `_tracked`, and create the entry if necessary."""
        if name not in self._tracked:
            outbox = Outbox(name, self._voters(), self._hooks.verifier)
            self._tracked[name] = TrackedDocument(outbox)
        return self._tracked[name]

    def _find_open(self, name: str) -> TrackedDocument | None:
        tracked = self._tracked.get(name)
        return tracked if tracked is not None and tracked.is_open else None

    def _open_names(self) -> list[str]:
        return [name for name, tracked in self._tracked.items() if tracked.is_open]

    async def _follow_forever(self) -> None:
        following: dict[str, asyncio.Task[None]] = {}
        try:
            while True:
                self._wakeup.clear()
                self._save_records()  # in case the disk was full
                self._start_following(following)
                await self.strategies.follow_if_due(FOLLOW_MS)
                with suppress(TimeoutError):
                    async with asyncio.timeout(self.strategies.wait_s):
                        await self._wakeup.wait()
        finally:
            for task in following.values():
                task.cancel()
            await asyncio.gather(*following.values(), return_exceptions=True)

    def _start_following(self, following: dict[str, asyncio.Task[None]]) -> None:
        """Give each document that is behind a task, so that a slow one delays no other."""
        for name in [name for name, task in following.items() if task.done()]:
            following.pop(name).result()
        for name, tracked in self._tracked.items():
            if tracked.is_behind and name in following:
                following[name].add_done_callback(lambda _: self._wakeup.set())
            elif tracked.is_behind:
                tracked.is_behind = False
                following[name] = asyncio.create_task(self._follow(name))
                following[name].add_done_callback(self._wake_if_failed)

    def _wake_if_failed(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            self._wakeup.set()

    def _is_draft(self, name: str) -> bool:
        """True if the document's edits must be signed again before members can accept them.

        There are two cases. Either we don't know the incarnation yet, or our copy is *foreign*: the
        cluster was restored from a backup, and our edits are still signed for the old cluster.
        """
        return self._track(name).is_foreign or not self.store.find(name).incarnation

    def _may_send(self, name: str) -> bool:
        return name in self._tracked and not self._is_draft(name)

    def _ask_log(self, name: str) -> None:
        tracked = self._track(name)
        if not tracked.is_behind:  # if it is already set, `_run` will soon retry
            tracked.is_behind = True
            self._wakeup.set()

    async def _follow(self, name: str) -> None:
        """Fetch a document's incarnation and image from the log.

        If our copy is a draft with edits, also create the document in the cluster if necessary.
        """
        tracked = self._find_open(name)
        if tracked is None:
            return
        outbox = tracked.outbox
        document = self.store.document(name)
        # For a draft with edits, send the create request at once. It is harmless if the document
        # exists. If we first asked whether it exists, a slow log could make that query time out
        # every time, and we would never create the document. A create request, in contrast, can
        # take effect even after its timeout.
        is_new = self._is_draft(name) and bool(outbox.unsafe())
        request = DocumentCreateRequest(name) if is_new else FrontierGetRequest(name)
        timeout_ms = FOLLOW_AGAIN_MS if tracked.is_without_log else FOLLOW_MS
        try:
            _, agreed = await self._hooks.ask(request, FrontierResponse, timeout_ms)
        except errors.DWCPError as error:
            await self.edits.until_none()
            if self._find_open(name) is tracked:
                self._follow_members(name, error)
            return
        tracked.is_without_log = False
        frontier = agreed.frontier or Frontier((), b"", 0)
        is_deleted = not is_new and document.incarnation not in (0, frontier.incarnation)
        image = document.image if frontier.number else None
        if frontier.number and not is_deleted and image_digest(image or b"") != frontier.image:
            async with self._fetching:
                await asyncio.sleep(0)  # let the application run between two images
                image = await self._fetcher.obtain(self.members.connected(), document, frontier)
        await self.edits.until_none()
        if self._find_open(name) is not tracked:  # deleted or closed in the meantime
            return
        if is_deleted:
            self.discard(name)
        elif frontier.number and image is None:
            tracked.is_behind = True  # no member has sent the image, so try again
        elif agreed.frontier and (image is not document.image or self._is_draft(name)):
            self._adopt(name, frontier.incarnation, image)

    def _follow_members(self, name: str, error: errors.DWCPError) -> None:
        """The log is unavailable, so accept an incarnation if d+1 members report the same one."""
        tracked = self._track(name)
        tracked.is_behind = True
        tracked.is_without_log = True
        self._changed(name)
        if self.store.find(name).incarnation:
            return
        exchanges = (self.exchanges.find(member, name) for member in self.members.connected())
        reported = (exchange.their_incarnation for exchange in exchanges if exchange)
        if incarnation := max(agreed_values(reported, self.faulty_max), default=0):
            self._adopt(name, incarnation, None)
        else:
            self.denials.last = f"{name!r} is new, and creating it failed: {error}"

    def _adopt(self, name: str, incarnation: int, image: bytes | None) -> None:
        """Bring a document to the cluster's incarnation and image.

        - A normal copy switches to the image, and keeps the operations that the image lacks.
        - A draft is replaced by a fresh copy of the image. Our unconfirmed edits are then signed
          again, and applied to that copy.
        """
        old = self.store.document(name)
        outbox = self.outbox(name)
        is_draft = self._is_draft(name)
        document = self.store.reset(name, incarnation) if is_draft else old
        known_heads = document.heads
        document.adopt(image)
        unsafe = outbox.unsafe()
        doubtful = outbox.doubtful
        if is_draft:
            self._sign_again(old, document)
        outbox.compacted(document.graph.coverage)
        if outbox.doubtful > doubtful:
            _log.warning("%d edits of %r came too late, and may be lost", outbox.doubtful, name)
        self._rewrite(name, [edit.hash() for edit in unsafe], outbox.unsafe())
        if is_draft:
            self._track(name).is_foreign = False
            self.exchanges.reset(name)
            for member in self.members.connected():
                self._begin_sync(member, name)
            self.sender.send(name, outbox.unsafe())
        elif unsafe or document.heads != known_heads:
            self.sender.repair(name, outbox.unsafe())

    def _sign_again(self, draft: Document, document: Document) -> None:
        """Repeat a draft's unconfirmed edits in the document that replaces the draft."""
        tracked = self._track(document.name)
        session = draft.rules.session
        # Find the edits that `document` lacks. These include all edits from this run of the
        # program, which were never sent. Don't ask `document.has` about those edits. It assumes
        # that edits with old timestamps are in the image, and would be wrong if our clock is
        # behind.
        missing = [
            edit
            for edit in tracked.outbox.unsafe()
            if decode_operation_header(edit.body).session == session or not document.has(edit)
        ]
        dropped = set(draft.operations()).difference(missing)
        lost_count = sum(not document.has(edit) for edit in dropped)
        if lost_count:
            _log.warning("the cluster's backup lacked %d edits of %r", lost_count, document.name)
        signer, epoch = self.author()
        # If we have lost the right to write, the edits must stay until the program discards them.
        epoch = self._authors.last_writable_epoch(document.name, signer.public_key, epoch)
        # A repeated edit normally keeps its original epoch. But if our key has changed or the
        # cluster was restored, that epoch may not list our key. We then use `epoch`.
        is_same_key = all(edit.author == signer.public_key for edit in missing)
        keeps_epochs = is_same_key and not tracked.is_foreign
        new_epoch = None if keeps_epochs else epoch
        before_restore = draft if tracked.is_foreign else None
        repeated = resign(
            document, missing, signer, new_epoch, session, before_restore=before_restore
        )
        tracked.outbox.replace(missing, repeated)

    def _rewrite(self, name: str, gone: list[bytes], waiting: Sequence[Operation] = ()) -> None:
        """Save the whole document again, and update the saved outbox.

        The hashes in `gone` are removed from the outbox. The operations in `waiting` are added.
        """
        if self._file is not None:
            self._file.drop_queued(name)
            waiting_hashes = [operation.hash() for operation in waiting]
            self._file.replace(self.store.find(name).to_dump(), gone, waiting_hashes)
        self._changed(name)

    def _voters(self) -> Voters:
        record = self._hooks.checker.records.current
        keys = [member.identity for member in record.members]
        return Voters(record.epoch, scope_of(self._hooks.genesis, record), keys, record.trust)

    def _restore(self, waiting: frozenset[bytes]) -> None:
        """Refill the outboxes with the operations that were unconfirmed at the last close."""
        for document in self.store:
            for operation_hash in document.graph.hashes:
                operation = (
                    document.operation(operation_hash) if operation_hash in waiting else None
                )
                if operation is not None:
                    self.outbox(document.name).add(operation)

    def _on_change(self, member: int, up: bool) -> None:
        if not up:
            self.exchanges.remove(member)
            self.source.remove(member)
            return
        self.exchanges.add(member)
        self.exchanges.reset_inflow(member)
        self._subscribe(member)
        names = sorted(self._open_names())
        if names:  # a read or a download may have failed because no member was connected
            self._wakeup.set()
        for name in names:
            self._begin_sync(member, name)
            self.sender.request_receipts(name, self.outbox(name).unsafe(), member)

    def _begin_sync(self, member: int, name: str) -> None:
        if not self._track(name).is_foreign:
            self.members.send(member, encode_gossip(Open(name)))
            self.exchanges.begin(member, name)

    def on_message(self, member: int, message: ReplicaGossip) -> None:
        """Process a message from a member."""
        match message:
            case SyncMessage():
                self._on_sync_message(member, message)
            case Heads():
                self._on_heads(member, message)
            case Processed():
                self.exchanges.processed(member, message)
            case Receipt():
                self._on_receipt(message)
            case ImagePart():
                self._fetcher.take(member, message)
            case Denied(name, reason, text):
                tracked = self._find_open(name)
                if reason == READ_DENIED and tracked is not None:
                    tracked.refusing.add(member)
                    self._changed(name)
                self.denials.add(reason, text)

    def _on_heads(self, member: int, message: Heads) -> None:
        for name in self.exchanges.behind(message):
            if self._find_open(name) is not None and not self._is_draft(name):
                self.source.note_ahead(member)
                self.exchanges.begin(member, name)

    def _on_sync_message(self, member: int, message: SyncMessage) -> None:
        name = message.document
        # The member stops sending when too many of its bytes are unacknowledged. So we must count
        # the bytes exactly as the member does.
        size_bytes = len(encode_gossip(message))
        tracked = self._find_open(name)
        # Drop documents that we never opened. Otherwise a member could fill our memory with them.
        if tracked is None or tracked.is_foreign:
            self.exchanges.dropped(member, size_bytes)
            return
        document = self.store.find(name)
        if message.incarnation != document.incarnation:
            # One member may lie, so only the log can say that the document was created or deleted.
            self._ask_log(name)
        # Accept no operations while the incarnation is unknown. All drafts use incarnation 0. So a
        # liar could send us draft edits of a deleted document with the same name, and their
        # signatures would look valid.
        if not document.incarnation:
            message = msgspec.structs.replace(message, operations=())
        if self._authors.policy is not None:
            message = msgspec.structs.replace(message, operations=self._vouched(member, message))
        heard = self.exchanges.receive(member, message, size_bytes, now_ms())
        if heard.applied:
            self.source.note_delivery(member)
        self._store_received(name, heard.applied)
        self._changed(name)
        if message.summary is not None and message.summary.compactions > document.compactions:
            tracked.is_behind = True  # the member claims to have a newer image, so ask the log
        for epoch in document.held.epochs():
            self._hooks.heard_of(epoch)

    def _vouched(self, member: int, message: SyncMessage) -> tuple[Operation, ...]:
        """Filter a message's operations, in a cluster that is run by several sites.

        Edits by our own site are always kept. Any other edit is kept only if its author and the
        sending member belong to different sites. At most one site is hostile, so either the author
        or the sender is then honest.

        Without this filter, a hostile site could send us edits that all honest members refuse. Our
        own edits would build on those edits, and would never be confirmed.
        """
        authors = self._authors
        sender = self._hooks.checker.peers[member].identity
        signer, _ = self.author()
        ours = authors.site_of(signer.public_key)
        kept = []
        for operation in message.operations:
            site = authors.site_of(operation.author)
            if site is None:  # unknown author: fetch the epoch's record, and wait for a resend
                with suppress(msgspec.DecodeError):
                    self._hooks.heard_of(decode_operation_header(operation.body).epoch)
            elif site == ours or authors.vouches(sender, operation.author):
                kept.append(operation)
        return tuple(kept)

    def _retry_held(self, name: str) -> None:
        """Apply the operations that have waited for the record of their epoch."""
        if name not in self.edits:
            self._store_received(name, self.store.find(name).epoch_known(self.epoch))

    def _store_received(self, name: str, applied: Sequence[bytes]) -> None:
        """Queue received operations for the file, and notify the document's listeners."""
        if not applied:
            return
        if self._file is not None:
            operations = map(self.store.document(name).operation, applied)
            self._file.queue(name, (operation for operation in operations if operation is not None))
        self._changed(name)

    def _on_receipt(self, receipt: Receipt) -> None:
        if receipt.document not in self._tracked:
            return
        outbox = self._tracked[receipt.document].outbox
        if receipt.epoch > outbox.voters.epoch:
            self._hooks.heard_of(receipt.epoch)
        elif outbox.receive(receipt):
            self.sender.note_safe()
            if self._file is not None:
                self._file.safe([receipt.operation])
            self._changed(receipt.document)

    def _all_changed(self) -> None:
        for name in self._listeners:
            self._changed(name)

    def _changed(self, name: str) -> None:
        for event in self._listeners.get(name, ()):
            event.set()

    def _send_pending(self, member: int) -> None:
        while (frame := self.exchanges.next_frame(member, now_ms())) is not None:
            self.members.send(member, frame)

    async def _run(self) -> None:
        """Detect lost messages, request receipts again, and save received operations."""
        checked_s = time.monotonic()
        while True:
            await asyncio.sleep(TICK_S if self.exchanges.is_waiting else CHECK_S)
            self.exchanges.tick(now_ms())
            if time.monotonic() - checked_s > CHECK_S - TICK_S:
                checked_s = time.monotonic()
                self._sync_in_background()
                self.sender.repeat_overdue(self._tracked)
                if any(tracked.is_behind for tracked in self._tracked.values()):
                    self._wakeup.set()
            if self._file is not None:
                await self._file.save_queued()


def _with_new_session(rules: Rules) -> Rules:
    return replace(rules, session=secrets.randbelow(STAMP_MAX))


def _unix_ms() -> int:
    """The timestamp for a new edit. crdt/coverage.py explains how timestamps are used."""
    return min(time.time_ns() // 1_000_000, STAMP_MAX // 2)
