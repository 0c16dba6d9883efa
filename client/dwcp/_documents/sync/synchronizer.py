"""Keeps a client's copies of shared documents in sync with the members. `Doc` is built on this.

An edit changes the local copy at once, and becomes a signed operation:

    edit --> file, if any --> outbox --> the log, or gossip --> d+1 receipts --> safe

The operation goes through the cluster's consensus log, or directly to the members (*gossip*). Each
member that stores it returns a signed receipt. With d+1 receipts, the operation is *safe*. Until
then, we resend it from the *outbox*.

One member also sends us the operations of other clients. Signatures prevent forgery. `Doc.synced`
waits until we are in sync with a quorum. That is enough to learn of the safe operations: each is
stored on d+1 members, and every quorum includes at least one of those members.

`_follow` reads from the log a document's device, its incarnation, and the digest of its image.
copies.py says when an edit has to wait for these.
"""

import asyncio
import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final

import msgspec

from dwcp import errors
from dwcp._documents.sync.catalog import DeviceCatalog, Known, LogCatalog
from dwcp._documents.sync.client_file import ClientFile
from dwcp._documents.sync.copies import Copies, unix_ms
from dwcp._documents.sync.edit_sender import EditSender, now_ms
from dwcp._documents.sync.hooks import Hooks
from dwcp._documents.sync.images import ImageDownloads
from dwcp._documents.sync.member_connections import MemberConnections
from dwcp._documents.sync.push_source import PushSource
from dwcp._documents.sync.repair_turns import RepairTurns
from dwcp._documents.sync.send_window import SendWindow
from dwcp._documents.sync.state import EditsInProgress, Handle, TrackedDocument, Watch
from dwcp._documents.sync.strategy_follower import StrategyFollower
from dwcp._documents.unsent import is_removal
from dwcp_protocol.crdt import (
    BadEdit,
    Document,
    Operation,
    Outbox,
    Resolutions,
)
from dwcp_protocol.crdt.coverage import stamp_of
from dwcp_protocol.crdt.replication import sync
from dwcp_protocol.crdt.replication.exchanges import Exchanges
from dwcp_protocol.messages.codes import Code
from dwcp_protocol.messages.documents.devices import (
    DeviceAnswer,
    DeviceKeys,
)
from dwcp_protocol.messages.documents.frontiers import (
    Frontier,
    image_digest,
)
from dwcp_protocol.messages.documents.gossip import (
    DEVICE_OPENED_MAX,
    FOLLOWED_MAX,
    NO_ROOM,
    OPENED_MAX,
    READ_DENIED,
    WRITE_DENIED,
    Close,
    Created,
    Denied,
    Follow,
    Heads,
    ImagePart,
    Open,
    Processed,
    ReplicaGossip,
    encode_gossip,
)
from dwcp_protocol.messages.documents.operations import (
    Receipt,
    Summary,
    SyncMessage,
    decode_operation_header,
)
from dwcp_protocol.messages.hello import EpochNotice
from dwcp_protocol.messages.quorum import agreed_values
lazy from dwcp._documents.sync.conflict_report import conflict_report

TICK_S: Final = 0.1
CHECK_S: Final = 1.0
"""How often we look for edits that still wait for receipts."""
FOLLOW_MS: Final = 2_000
"""The timeout for reading from the log. A request that times out is retried later."""
FOLLOW_AGAIN_MS: Final = 10_000
"""The timeout of a retry. With short ones, a fleet would keep a busy log from ever answering."""

FOLLOWED_AT_ONCE: Final = 256
"""If thousands of documents asked the log at once, all would time out and ask again."""
AHEAD_MS_MAX: Final = 86_400_000
"""A timestamp that is further in the future gets a warning."""

_log = logging.getLogger("dwcp")
_clocks_log = logging.getLogger("dwcp.clocks")


class Synchronizer:
    """Syncs all documents of one client.

    It opens its own connections to the members named in `via`, or to all members if `via` is None.
    """

    def __init__(self, hooks: Hooks, file: ClientFile | None, via: frozenset[str] | None) -> None:
        self.follow_ms = FOLLOW_MS
        self.flush_s = 3.0
        self._hooks = hooks
        self.author = hooks.author
        self.place = hooks.place
        self.opened_max = OPENED_MAX if hooks.device is None else DEVICE_OPENED_MAX
        self.check_running = hooks.check_running
        self.resolutions = Resolutions()
        self._file = file
        self.copies = Copies(hooks, file)
        self.store = self.copies.store
        self.edits = EditsInProgress()
        self.members = MemberConnections(
            hooks,
            via,
            on_change=self._on_change,
            on_message=self.on_message,
            until_ready=self.edits.until_none,
        )
        self._catalog = DeviceCatalog(hooks, self.members) if hooks.device else LogCatalog(hooks)
        self.strategies = StrategyFollower(
            self.resolutions, hooks, self._catalog, self._file, self._all_changed
        )
        self._following = asyncio.Semaphore(FOLLOWED_AT_ONCE)
        self._wakeup = asyncio.Event()
        self.exchanges = Exchanges(self.store, self._send_pending)
        self.source = PushSource(self.members.send)
        self.sender = EditSender(hooks, self.members, self.exchanges, self.source, self.copies)
        self._turns = RepairTurns(self.exchanges, self.members.is_receiving, now_ms)
        self._images = ImageDownloads(self.members, self.exchanges)
        if hooks.device is not None:
            self.exchanges.may_ask = self._may_ask
        self._open: set[str] = set()
        # Listeners are kept apart from the copies. A deleted document loses its copy, but its
        # listeners must still be notified.
        self._listeners: dict[str, set[asyncio.Event]] = {}
        self._watches: list[Watch] = []
        self._loops: tuple[asyncio.Task[None], ...] = ()
        self.is_stopped = False
        self._sync_in_background()

    # --- for the client ------------------------------------------------------------------------

    def open(self, name: str, *, is_in_background: bool = False) -> None:
        """Keep a document in sync from now on."""
        if name in self._open:
            self.copies.tracked[name].is_in_background &= is_in_background
            return
        if len(self._open) >= self.opened_max:  # the members would never sync it
            self._make_room()
        self._start_syncing(name)
        self.copies.tracked[name].is_in_background = is_in_background

    def is_open(self, name: str) -> bool:
        """True if we exchange this document with the members."""
        return name in self._open

    def _make_room(self) -> None:
        """Pause a background document, so that the application can open another one."""
        for name, tracked in self.copies.tracked.items():
            if tracked.is_in_background and not self._is_watched(name):
                self._stop_syncing(name)
                return
        raise errors.Refused(
            Code.RESOURCE_EXHAUSTED,
            f"this client can open at most {self.opened_max} documents: close some with "
            "`Doc.close`, or watch a longer prefix",
        )

    def add_watch(self, watch: Watch) -> None:
        """Tell a watch of changes and of new documents from now on. Raises errors.Refused."""
        if len(self._watches) >= FOLLOWED_MAX:
            message = f"a client can watch at most {FOLLOWED_MAX} prefixes: use shorter ones"
            raise errors.Refused(Code.RESOURCE_EXHAUSTED, message)
        self._watches.append(watch)
        self._start_loops()
        for member in self.members.connected():
            self._send_prefixes(member)

    def remove_watch(self, watch: Watch) -> None:
        """Undo `add_watch`. The watch's documents are closed a moment later."""
        if watch in self._watches:
            self._watches.remove(watch)
            for member in self.members.connected():
                self._send_prefixes(member)

    def _is_watched(self, name: str) -> bool:
        return any(name in watch.names for watch in self._watches)

    def _send_prefixes(self, member: int) -> None:
        prefixes = tuple(watch.prefix for watch in self._watches)
        self.members.send(member, encode_gossip(Follow(prefixes)))

    def _sync_in_background(self) -> None:
        """Sync the documents that the application does not use, while they have unsent edits."""
        for name, tracked in list(self.copies.tracked.items()):
            if tracked.is_in_background and not (tracked.outbox or self._is_watched(name)):
                self._stop_syncing(name)
        waiting = [name for name in self.copies.unsent_names() if name not in self._open]
        for name in waiting[: self.opened_max - len(self._open)]:
            self.open(name, is_in_background=True)

    def _stop_syncing(self, name: str) -> None:
        tracked = self.copies.tracked[name]
        self._open.remove(name)
        tracked.is_in_background = False
        tracked.refusing.clear()
        self._end_exchanges(name)
        if self._file is None and not tracked.outbox:
            self.copies.forget(name)
            self.copies.begin_session()
            self.resolutions.forget(name)

    def _end_exchanges(self, name: str) -> None:
        self.exchanges.reset(name)
        for member in self.members:
            self.members.send(member, encode_gossip(Close(name)))

    def _restart_exchanges(self, name: str) -> None:
        self._end_exchanges(name)
        for member in self.members.connected():
            self._begin_sync(member, name)

    def _start_syncing(self, name: str) -> None:
        tracked = self.copies.track(name)
        self._open.add(name)
        tracked.is_unread = self._file is None
        tracked.is_behind = True
        self.copies.note_device(name, self.copies.authors.devices.get(name))
        self.strategies.make_due()
        self._start_loops()
        self._wakeup.set()
        for member in self.members.connected():
            self._begin_sync(member, name)

    def _start_loops(self) -> None:
        if not self._loops:
            self._loops = (
                self._hooks.start(self._run(), "dwcp-documents"),
                self._hooks.start(self._follow_forever(), "dwcp-document-strategies"),
            )
            self.update_members()

    def update_members(self) -> None:
        """Switch to the newest epoch: connect to its members, and accept only their receipts."""
        records = self._hooks.checker.records
        self._save_records()  # before any operation of the new epoch is saved
        for record in records.records:
            self.copies.authors.add(record)
        for name in self._open:
            self.copies.note_device(name, self.copies.authors.devices.get(name))
        for document in list(self.store):
            self._retry_held(document.name)
        self._all_changed()  # our rights may have changed
        for name, tracked in self.copies.tracked.items():
            outbox = tracked.outbox
            if outbox.voters.epoch != records.current.epoch:
                outbox.change_epoch(self.copies.voters())
                self.sender.claim_all(name)
                self.sender.resume(name)
        self.members.update()
        if isinstance(self._catalog, DeviceCatalog):
            self._catalog.recount()

    def _subscribe(self, member: int) -> None:
        """Tell a member that has just connected whether it is our source."""
        checker = self._hooks.checker
        # Only a member of our own site can send us the edits of all sites (see `_vouched`).
        site = self.copies.authors.site_of(checker.peers[member].identity)
        self.source.add(member, is_preferred=site is not None and site == self.copies.own_site())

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
        """Wait up to `flush_s` for edits that are only in memory, or are sent in the background."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self.flush_s):
                # Poll, because each document has its own events.
                while self._only_in_memory() or self._is_sending_in_background():  # noqa: ASYNC110
                    await asyncio.sleep(TICK_S)

    def _is_sending_in_background(self) -> bool:
        """True if saved edits are on their way. Short programs would otherwise never send them."""
        return bool(self.members.connected()) and any(
            self.copies.tracked[name].is_in_background and self.copies.may_write(name)
            for name in self.copies.unsent_names()
        )

    def _only_in_memory(self) -> list[str]:
        if self._file is not None:
            return []
        return self.copies.unsent_names()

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
            if self.members.epoch_of(member) > self.epoch:
                continue  # our rights may have changed, so wait for the record
            exchange = self.exchanges.find(member, name)
            if exchange is not None and sync.has_all_of_peer(document, exchange.state):
                has_image = exchange.state.their_compactions <= document.compactions
                if has_image or self.copies.track(name).is_without_log:
                    yield member

    def is_forbidden(self, name: str) -> bool:
        """True if a quorum denies us read access. A smaller group could be lying or out of date."""
        checker = self._hooks.checker
        refusing = self.copies.track(name).refusing.intersection(checker.current)
        return len(refusing) >= checker.quorum

    @property
    def is_revoked_device(self) -> bool:
        """True if we are a device, and a quorum refuses our key."""
        refusals = sum(connection.is_refused for connection in self.members.connections())
        return self._hooks.device is not None and refusals >= self._hooks.checker.quorum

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
            elif not self.copies.is_paused(name):
                self.exchanges.begin(member, name)

    def is_unread(self, name: str) -> bool:
        """True if the local copy started out empty, and no `Doc.synced` has completed yet."""
        return name in self.copies.tracked and self.copies.tracked[name].is_unread

    def mark_read(self, name: str) -> None:
        """Note that `Doc.synced` has returned."""
        self.copies.track(name).is_unread = False

    def describe_problems(self, name: str) -> str:
        """Say how many members are connected, and why they refuse the client or this document."""
        if problem := self._hooks.key_problem():
            return problem
        text = f"{len(self.members.connected())} of {self.members.chosen_count} members connected"
        is_unconfirmed = isinstance(self._catalog, DeviceCatalog) and not self._catalog.is_confirmed
        if is_unconfirmed and self.members.connected():
            quorum = self._hooks.checker.quorum
            text += f", but a device must reach {quorum} members to fetch a compacted document"
        tracked = self._find_open(name)
        return f"{text}; {tracked.refusal}" if tracked and tracked.refusal else text

    def outbox(self, name: str) -> Outbox:
        """The operations that wait for receipts."""
        return self.copies.track(name).outbox

    def publish(self, name: str, operations: list[Operation]) -> None:
        """Store our own operations durably, then send them."""
        self.check_running()  # a forked process must never send edits under its parent's session
        self.copies.add_own(name, operations, is_connected=bool(self.members.connected()))
        self._changed(name)
        if self.copies.is_draft(name):
            self._ask_log(name)
        elif self.copies.track(name).window.first_withheld is None:
            self.sender.send(name)
        elif any(map(is_removal, operations)):
            # A full share takes the edits before a removal only if it arrives with them.
            self.sender.resume(name, is_wide=True)

    @contextmanager
    def editing(self, name: str) -> Iterator[bool]:
        """Delay incoming changes until the edit has ended. Yields True if the copy is unread.

        This matters for a `SyncClient`, whose event loop keeps running on another thread.
        """
        is_unread = self.is_unread(name) and not len(self.store.find(name).graph)
        if is_unread:
            _log.warning(
                "existing values of %r may override this edit: await doc.synced() first", name
            )
        self.edits.begin(name)
        try:
            yield is_unread
        finally:
            self.edits.end(name)
            self._retry_held(name)

    def discard(self, name: str) -> None:
        """Remove the local copy of a deleted document. Using its `Doc` then raises an error."""
        self.copies.delete(name)
        self._open.discard(name)
        self._end_exchanges(name)
        self.resolutions.forget(name)
        self._changed(name)

    def handle(self, name: str) -> Handle:
        """The state that a new `Doc` shares with the other open ones of this name."""
        return self.copies.track(name).handle

    def close_document(self, name: str) -> None:
        """See Doc.close."""
        self._check_not_editing(name)
        tracked = self.copies.tracked[name]
        tracked.handle.is_closed = True
        tracked.handle = Handle()
        if tracked.outbox or self._is_watched(name):
            tracked.is_in_background = True
        else:
            self._stop_syncing(name)
        self._changed(name)

    def discard_unsent(self, name: str) -> int:
        """See Doc.discard_unsent."""
        self.check_running()
        self._check_not_editing(name)
        count = self.copies.discard_unsent(name)
        if count:
            self.copies.track(name).window = SendWindow()
            self._restart_exchanges(name)  # the members must forget which operations we had
            self._changed(name)
        return count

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

    def _find_open(self, name: str) -> TrackedDocument | None:
        return self.copies.tracked[name] if name in self._open else None

    async def _follow_forever(self) -> None:
        following: dict[str, asyncio.Task[None]] = {}
        try:
            while True:
                self._wakeup.clear()
                self._start_following(following)
                await self.strategies.follow_if_due(self.follow_ms)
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
        for name, tracked in self.copies.tracked.items():
            if tracked.is_behind and name in following:
                following[name].remove_done_callback(self._wake)
                following[name].add_done_callback(self._wake)
            elif tracked.is_behind:
                tracked.is_behind = False
                following[name] = asyncio.create_task(self._follow_in_turn(name))
                following[name].add_done_callback(self._wake_if_failed)

    def _wake(self, _task: asyncio.Task[None]) -> None:
        self._wakeup.set()

    def _wake_if_failed(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            self._wakeup.set()

    def _ask_log(self, name: str) -> None:
        tracked = self.copies.track(name)
        if not tracked.is_behind:  # if it is already set, `_run` will soon retry
            tracked.is_behind = True
            self._wakeup.set()

    async def _follow_in_turn(self, name: str) -> None:
        async with self._following:
            if (tracked := self._find_open(name)) is not None:
                tracked.is_behind = False  # the answer covers whatever happened while we waited
                await self._follow(name, tracked)

    async def _follow(self, name: str, tracked: TrackedDocument) -> None:
        """Fetch a document's incarnation and image from the log.

        If our copy is a draft with edits, also create the document in the cluster if necessary.
        """
        outbox = tracked.outbox
        document = self.store.document(name)
        # For a draft with edits, send the create request at once. It is harmless if the document
        # exists. If we first asked whether it exists, a slow log could make that query time out
        # every time, and we would never create the document. A create request, in contrast, can
        # take effect even after its timeout.
        is_new = self.copies.is_draft(name) and bool(outbox)
        known = Known() if tracked.is_foreign else Known(document.incarnation, document.compactions)
        timeout_ms = FOLLOW_AGAIN_MS if tracked.is_without_log else self.follow_ms
        try:
            agreed = await self._catalog.document(name, known, timeout_ms, create=is_new)
        except errors.DWCPError as error:
            await self.edits.until_none()
            if self._find_open(name) is tracked:
                self._follow_members(name, error)
                self._ask_for_summaries(name)
            return
        tracked.is_without_log = False
        frontier = agreed.frontier or Frontier((), b"", 0)
        is_deleted = not is_new and document.incarnation not in (0, frontier.incarnation)
        image = document.image if frontier.number else None
        if frontier.number and not is_deleted and image_digest(image or b"") != frontier.image:
            image = await self._images.obtain(document, frontier)
        await self.edits.until_none()
        if self._find_open(name) is not tracked:  # deleted or closed in the meantime
            return
        if is_deleted:
            self.discard(name)
            return
        self._learn_device(name, agreed.device)
        if frontier.number and image is None:
            tracked.is_behind = True  # no member has sent the image, so try again
        elif agreed.frontier is None:
            tracked.is_behind |= is_new  # a device has to wait until the members create it
        elif image is not document.image or self.copies.is_draft(name):
            self._adopt(name, frontier.incarnation, image)
        else:
            self._release(name)

    def _may_ask(self, member: int, name: str) -> bool:
        # Until we have the image, we can apply no later edit, and would get each again and again.
        return name not in self._images.awaited and self._turns.may_ask(member, name)

    def _learn_device(self, name: str, device: DeviceKeys | None) -> None:
        before = self.copies.authors.devices.get(name)
        self.copies.note_device(name, device)
        if self.copies.authors.devices.get(name) != before and self.copies.may_send(name):
            self._restart_exchanges(name)  # we may have refused its edits

    def _follow_members(self, name: str, error: errors.DWCPError) -> None:
        """The log is unavailable, so accept an incarnation if d+1 members report the same one."""
        tracked = self.copies.track(name)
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
            tracked.refusal = f"{name!r} is new, and creating it failed: {error}"

    def _ask_for_summaries(self, name: str) -> None:
        """The log is unavailable, so let the members say whether held-back edits can be sent."""
        if self.copies.track(name).is_held_back and not self.copies.is_draft(name):
            self.copies.track(name).can_merge.clear()
            for member in self.members.connected():
                self.members.send(member, encode_gossip(Open(name)))

    def _note_summary(self, member: int, message: SyncMessage) -> None:
        """Release held-back edits if no image can have forgotten their session, which takes two."""
        name = message.document
        tracked = self.copies.track(name)
        document = self.store.find(name)
        if message.summary is None or message.incarnation != document.incarnation:
            return
        if tracked.is_without_log and message.summary.compactions <= document.compactions + 1:
            tracked.can_merge.add(member)
            if len(tracked.can_merge) >= min(self.faulty_max + 1, len(self.members.connected())):
                self._end_exchanges(name)
                self._release(name)

    def _adopt(self, name: str, incarnation: int, image: bytes | None) -> None:
        """Bring a document to the cluster's incarnation and image, and send what that allows."""
        was_draft = self.copies.is_draft(name)
        needs_repair = self.copies.adopt(name, incarnation, image)
        if was_draft:
            self.exchanges.reset(name)
        self._changed(name)
        if self.copies.track(name).is_held_back:
            self._release(name)
        elif needs_repair:
            self.sender.repair(name)

    def _release(self, name: str) -> None:
        """Begin to send the edits that were held back, if we can."""
        tracked = self.copies.track(name)
        if not tracked.is_held_back or self.copies.is_draft(name) or not self.members.connected():
            return
        if not self.copies.release(name):
            tracked.is_behind = True
            return
        for member in self.members.connected():
            self._begin_sync(member, name)
        self.sender.send(name)

    def _close_gaps(self, name: str) -> None:
        """Once the members have sent all that they have, go on without the lost edits."""
        is_in_sync = len(list(self.members_in_sync(name))) >= self.sync_quorum
        if is_in_sync and self.copies.may_send(name) and name not in self.edits:
            self.copies.close_gaps(name)
            self._changed(name)
            self._release(name)

    def _on_change(self, member: int, up: bool) -> None:
        if not up:
            self.exchanges.remove(member)
            self.source.remove(member)
            if isinstance(self._catalog, DeviceCatalog):
                self._catalog.disconnected(member)
            return
        self.exchanges.add(member)
        self.exchanges.reset_inflow(member)
        self._subscribe(member)
        if isinstance(self._catalog, DeviceCatalog):
            self._catalog.connected(member)
        if self._watches:
            self._send_prefixes(member)
        for watch in self._watches:
            watch.note_created()  # we may have missed such news
        names = sorted(self._open)
        if names:  # a read or a download may have failed because no member was connected
            self._wakeup.set()
        for name in names:
            self._begin_sync(member, name)
            if self.copies.tracked[name].is_held_back:
                self._ask_log(name)
            else:
                self.sender.claim_all(name, member)

    def _begin_sync(self, member: int, name: str) -> None:
        if not self.copies.is_paused(name):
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
                self._images.take(member, message)
            case Created():
                for watch in self._watches:
                    watch.note_created()
            case DeviceAnswer() if isinstance(self._catalog, DeviceCatalog):
                self._catalog.take(member, message)
            case EpochNotice() if self._hooks.device is not None:
                self._hooks.on_notice(member, message)
            case Denied():
                self._on_denied(member, message)

    def _on_denied(self, member: int, denied: Denied) -> None:
        tracked = self._find_open(denied.document)
        if tracked is None:
            return
        tracked.refusal = f"refused: {denied.reason}; a member says: {denied.message!r}"
        if denied.reason == READ_DENIED:
            tracked.refusing.add(member)
            self._changed(denied.document)
        elif denied.reason in (NO_ROOM, WRITE_DENIED):
            self.sender.note_refusal(member, denied.document)

    def _on_heads(self, member: int, message: Heads) -> None:
        for name in self.exchanges.behind(message):
            if name in self._open and self.copies.may_send(name):
                self.source.note_ahead(member)
                self.exchanges.begin(member, name)

    def _on_sync_message(self, member: int, message: SyncMessage) -> None:
        name = message.document
        # The member stops sending when too many of its bytes are unacknowledged. So we must count
        # the bytes exactly as the member does.
        size_bytes = len(encode_gossip(message))
        tracked = self._find_open(name)
        # Drop documents that we never opened. Otherwise a member could fill our memory with them.
        if tracked is None or self.copies.is_paused(name):
            self.exchanges.dropped(member, size_bytes)
            if tracked is not None and not self.copies.is_draft(name):
                self._note_summary(member, message)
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
        if not all(self._is_known(name, edit.author) for edit in message.operations):
            tracked.is_behind = True  # the author may be a device, which only the log can confirm
        if self.copies.authors.policy is not None:
            message = msgspec.structs.replace(message, operations=self._vouched(member, message))
        heard = self.exchanges.receive(member, message, size_bytes, now_ms())
        if heard.applied:
            self.source.note_delivery(member)
            self._turns.note_progress(name)
            self._check_time(document, tracked)
        self._turns.check()
        self._store_received(name, heard.applied)
        self._changed(name)
        if message.summary is not None:
            self._note_compactions(member, document, message.summary)
        for epoch in document.held.epochs():
            self._hooks.heard_of(epoch)

    def _note_compactions(self, member: int, document: Document, summary: Summary) -> None:
        tracked = self.copies.tracked[document.name]
        # A new image makes us apply a whole backlog again. So it waits, unless it has new edits.
        has_all = all(head in document.graph for head in summary.heads)
        can_wait = has_all and tracked.is_sending_backlog and self.copies.may_write(document.name)
        if summary.compactions > document.compactions and not can_wait:
            tracked.is_behind = True  # the member claims to have a newer image, so ask the log
        if tracked.window.note_compactions(member, summary.compactions):
            self.sender.resume(document.name)

    def _is_known(self, name: str, author: bytes) -> bool:
        return bool(
            self.copies.authors.name_of(author) or self.copies.authors.device_of(name, author)
        )

    def _check_time(self, document: Document, tracked: TrackedDocument) -> None:
        newest = document.graph.links(len(document.graph) - 1)
        ahead_ms = stamp_of(newest.dot) - unix_ms()
        if ahead_ms > AHEAD_MS_MAX and not tracked.has_warned_of_time:
            tracked.has_warned_of_time = True
            _clocks_log.warning(
                "an edit of %r by %s is dated %d days ahead, so it wins against concurrent writes: "
                "check the clocks of both machines",
                document.name,
                document.device_of(newest.author) or document.client_of(newest.author),
                ahead_ms // 86_400_000,
            )

    def _vouched(self, member: int, message: SyncMessage) -> tuple[Operation, ...]:
        """Filter a message's operations, in a cluster that is run by several sites.

        Edits by our own site are always kept. Any other edit is kept only if its author and the
        sending member belong to different sites. At most one site is hostile, so either the author
        or the sender is then honest.

        Without this filter, a hostile site could send us edits that all honest members refuse. Our
        own edits would build on those edits, and would never be confirmed.
        """
        authors = self.copies.authors
        sender = self._hooks.checker.peers[member].identity
        ours = self.copies.own_site()
        kept = []
        for operation in message.operations:
            site = authors.site_of_author(message.document, operation.author)
            if site is None:  # unknown author: fetch the epoch's record, and wait for a resend
                with suppress(msgspec.DecodeError):
                    self._hooks.heard_of(decode_operation_header(operation.body).epoch)
            elif site == ours or authors.vouches(sender, site):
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
            self._file.add_received(
                name, (operation for operation in operations if operation is not None)
            )
        self._changed(name)

    def _on_receipt(self, receipt: Receipt) -> None:
        if receipt.document not in self.copies.tracked:
            return
        outbox = self.copies.tracked[receipt.document].outbox
        if receipt.epoch > outbox.voters.epoch:
            self._hooks.heard_of(receipt.epoch)
        elif outbox.receive(receipt):
            self.copies.tracked[receipt.document].refusal = ""
            self.sender.note_safe(receipt.document)
            if self._file is not None:
                self._file.note_done([receipt.operation])
            self._changed(receipt.document)

    def _all_changed(self) -> None:
        for name in self._listeners:
            self._changed(name)
        for watch in self._watches:
            watch.wake()

    def _changed(self, name: str) -> None:
        for watch in self._watches:
            watch.note_change(name)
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
            self._turns.check()
            if time.monotonic() - checked_s > CHECK_S - TICK_S:
                checked_s = time.monotonic()
                self._sync_in_background()
                # This comes first: after a repeat, no member counts as in sync until it answers.
                for name in [name for name in self._open if self.copies.tracked[name].has_gaps]:
                    self._close_gaps(name)
                self.sender.repeat_overdue()
                if any(tracked.is_behind for tracked in self.copies.tracked.values()):
                    self._wakeup.set()
            if self._file is not None:
                await self._file.save_queued()
