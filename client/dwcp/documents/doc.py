"""`Doc`, through which an application reads and edits one shared document.

A `Doc` works on the client's local copy. The client's `Synchronizer` exchanges edits with the
members in the background. An edit is *safe* once enough members have signed that they stored it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Literal

from dwcp import errors
from dwcp._arguments import checked
from dwcp.crdt import Conflict, Document, Transaction, conflict_at, conflicts, settle, show
from dwcp.crdt.values import Value
from dwcp.documents._sync.synchronizer import FOLLOW_MS, Synchronizer
from dwcp.net import place
from dwcp.wire.codes import Code
from dwcp.wire.documents.gossip import MAY_NOT_READ
from dwcp.wire.documents.operations import Kind


@dataclass(frozen=True, slots=True)
class Change:
    """A version of a document, as `Doc.changes` yields it.

    Attributes:
        heads: The hashes of the latest edits, which identify the version.
        view: The document as JSON.
    """

    heads: tuple[bytes, ...]
    view: Value = field(hash=False)


@checked
class Doc:
    """A shared document: JSON that several clients can edit at the same time, also offline.

    Get one from `Client.doc`, and use it on the client's event loop. Reading and editing use the
    local copy, and never wait for the network. A path is a key, or a tuple of keys in nested maps.
    Once the document is deleted, reading, editing and waiting raise `DocumentDeleted`.

    Attributes:
        name: The document's name.
    """

    def __init__(self, owner: Synchronizer, name: str) -> None:
        self.name = name
        self._documents = owner
        self._outbox = owner.outbox(name)
        self._doubtful = self._outbox.reported
        """How many possibly lost edits `safe` has already reported."""

    @property
    def _owner(self) -> Synchronizer:
        """The synchronizer. Raises if it belongs to another process or event loop."""
        place.check(self._documents.place)
        return self._documents

    @property
    def document(self) -> Document:
        """The local copy, as a `dwcp.crdt.Document`. Change it only through `Doc.edit`."""
        self._check_exists()
        return self._owner.store.document(self.name)

    @property
    def heads(self) -> list[bytes]:
        """The hashes of the latest edits, which identify the version."""
        return self.document.heads

    @property
    def status(self) -> Literal["local", "safe", "deleted"]:
        """`"local"` until enough members have every edit of this client, then `"safe"`."""
        if self._outbox.is_deleted:
            return "deleted"
        return "local" if self._owner.outbox(self.name).unsafe() else "safe"

    def view(self) -> Value:
        """Read the whole document. The cluster's strategies decide what each conflict shows.

        Returns:
            The document as a dictionary of JSON values.

        Raises:
            DocumentDeleted: If the document was deleted.

        Example:
            >>> doc = client.doc("profile")
            >>> with doc.edit() as edit:
            ...     edit.set(("settings", "colour"), "blue")
            >>> doc.view()
            {'settings': {'colour': 'blue'}}
        """
        return show(self.document, self._owner.resolutions, self._owner.now_ms())

    def get(self, path: str | tuple[str, ...], kind: Kind) -> Value:
        """Read one object of the document. Unlike `view`, this applies no conflict strategy.

        Args:
            path: The object's path.
            kind: Its type, such as `"lww"`, `"text"`, `"list"`, `"or-set"` or `"pn-counter"`.

        Returns:
            The object as JSON, or None if the path has no object of this type. A value that
            was set includes its later increments and changes of fields.

        Raises:
            DocumentDeleted: If the document was deleted.

        Example:
            >>> doc = client.doc("letter")
            >>> with doc.edit() as edit:
            ...     edit.insert("body", 0, "Hello")
            >>> doc.get("body", "text"), doc.get("body", "list")
            ('Hello', None)
        """
        return self.document.get(path, kind)

    def conflicts(self) -> list[Conflict]:
        """List the values that several authors wrote without seeing each other's write.

        Returns:
            A `dwcp.crdt.Conflict` for each such path. Its `candidates` have a `value` and the
            name of a `client`, and the last write comes last.

        Raises:
            DocumentDeleted: If the document was deleted.

        Example:
            >>> doc, theirs = client.doc("agenda"), other_client.doc("agenda")
            >>> with doc.edit() as edit, theirs.edit() as other:  # at the same time
            ...     edit.set("title", "Plan")
            ...     other.set("title", "Draft")
            >>> async for _ in doc.changes():
            ...     if doc.conflicts():
            ...         break
            >>> (conflict,) = doc.conflicts()
            >>> conflict.path, sorted(candidate.value for candidate in conflict.candidates)
            (('title',), ['Draft', 'Plan'])
        """
        return list(conflicts(self.document))

    def strategy(self, path: tuple[str, ...]) -> str:
        """Find out which strategy decides a conflict at a path.

        Args:
            path: The path, as a tuple of keys.

        Returns:
            The strategy's name.

        Raises:
            Nothing.

        Example:
            >>> client.doc("notes").strategy(("title",))
            'LastWriteWins'
        """
        return self._owner.resolutions.strategies.of(self.name, path).name

    @contextmanager
    def edit(self) -> Iterator[Transaction]:
        """Edit the document in a `with` block. Don't use `await` inside the block.

        At the end of the block, the changes become one signed edit. It is saved in the client's
        `documents_dir`, if it has one, and sent in the background. If the block raises an
        exception, the document stays unchanged.

        An edit replaces only the values that this copy has seen, so call `synced` before the first
        edit. Otherwise the edit counts as concurrent with older edits. A value that you set then
        wins over values from this client's earlier runs, but may lose to another client's value.
        A `SyncClient` without `documents_dir` calls `synced` itself.

        Returns:
            A context manager that gives a `Transaction`.

        Raises:
            BadEdit: If the edit is invalid or too large.
            OutboxFull: If 10,000 edits of this document are not safe yet.
            dwcp.crdt.OperationRefused: If this client was revoked, or a policy forbids the edit.
            DocumentFileError: If the edit cannot be saved. If the disk is full, the error is also
                a `NotExecuted`, and the document stays unchanged.

        Example:
            >>> doc = client.doc("page")
            >>> await doc.synced()
            >>> with doc.edit() as edit:
            ...     edit.set("title", "Home")
            ...     edit.increment("visits")
            >>> doc.view(), doc.status
            ({'title': 'Home', 'visits': 1}, 'local')
        """
        self._owner.check_running()
        self._outbox.check_capacity()
        document = self.document
        before = len(document.graph)
        with self._owner.editing(self.name):
            signer, epoch = self._owner.author()
            with document.edit(signer, epoch) as transaction:
                yield transaction
                self._check_exists()  # another thread may have deleted it
            numbers = range(before, len(document.graph))
            self._owner.publish(self.name, list(document.operations(numbers)))

    def settle(self, path: tuple[str, ...], value: Value) -> None:
        """Resolve a conflict, by writing a value over all of its values. This is an edit.

        Like `Transaction.set`, it also replaces later increments and changes of single fields.

        Args:
            path: The conflict's path, as a tuple of keys.
            value: The new JSON value.

        Raises:
            LookupError: If there is no conflict at the path.
            BadValue: If `value` is not JSON. The errors of `edit` are possible, too.

        Example:
            >>> doc, theirs = client.doc("minutes"), other_client.doc("minutes")
            >>> with doc.edit() as edit, theirs.edit() as other:  # at the same time
            ...     edit.set("title", "Plan")
            ...     other.set("title", "Draft")
            >>> async for _ in doc.changes():
            ...     if doc.conflicts():
            ...         break
            >>> doc.settle(("title",), "Draft plan")
            >>> doc.view(), doc.conflicts()
            ({'title': 'Draft plan'}, [])
        """
        conflict = conflict_at(self.document, path)
        if conflict is None:
            raise LookupError(f"there is no conflict at {'/'.join(path)}")
        with self.edit() as edit:
            settle(edit, conflict, value)

    async def follow_strategies(self, timeout_ms: int = FOLLOW_MS) -> bool:
        """Fetch the cluster's conflict strategies now.

        The client also does this by itself, when it opens a document and then every minute.

        Args:
            timeout_ms: How long to wait, in milliseconds.

        Returns:
            True, or False if the cluster did not answer. The old strategies then stay in use.

        Raises:
            Nothing.

        Example:
            >>> rule = dwcp.StrategyRule("votes", "Name", path=(), strategy="MultiValue")
            >>> await client.set_document_settings(dwcp.DocumentSettings(rules=(rule,)))
            >>> doc = client.doc("votes")
            >>> await doc.follow_strategies(timeout_ms=30_000), doc.strategy(("winner",))
            (True, 'MultiValue')
        """
        return await self._owner.strategies.follow(timeout_ms)

    async def conflict_report(self) -> dict[str, Any]:
        """Ask the members about this document's conflicts. The first answer is used unverified.

        Returns:
            A dictionary with the conflicts that are `waiting` for a person, the `history` of
            conflicts, and statistics of the `strategies`.

        Raises:
            TimedOut: If no member sends a report within 5 s.

        Example:
            >>> doc = client.doc("report")
            >>> (await doc.conflict_report())["waiting"]
            []
        """
        return await self._owner.conflict_report(self.name)

    async def synced(self, timeout_ms: int = 15_000) -> None:
        """Wait until a quorum of members has reported the same version as this client.

        The document then has every edit that was safe before this client opened it. Later edits
        arrive in the background. A safe edit can arrive late in two cases: a lying member confirmed
        it, or the client's `via` names less than a quorum.

        Args:
            timeout_ms: How long to wait, in milliseconds.

        Raises:
            Refused: If this client may not read the document.
            TimedOut: If no quorum reports this version in time. Syncing continues.
            NotEnoughReplies: Instead of `TimedOut`, if edits of this client are not safe yet.

        Example:
            >>> doc = client.doc("empty")
            >>> await doc.synced()
            >>> doc.view()
            {}
        """
        self._owner.ask_again(self.name)
        seen: set[int] = set()
        goal = f"{self._owner.sync_quorum} members show the same version"
        await self._until(lambda: self._is_synced(seen), timeout_ms, goal)
        self._owner.mark_read(self.name)

    async def safe(self, timeout_ms: int = 15_000) -> None:
        """Wait until enough members have signed that they stored every edit of this client.

        Args:
            timeout_ms: How long to wait, in milliseconds.

        Raises:
            NotEnoughReplies: If that does not happen in time. The client keeps sending the edits,
                so don't repeat them. Call `safe` again.
            Indeterminate: If edits may be lost, because they were held up while 1,024 other runs
                edited the document with this client's key. Read it before you repeat them.
            DocumentDeleted: If the document was deleted.

        Example:
            >>> doc = client.doc("order")
            >>> with doc.edit() as edit:
            ...     edit.set("paid", True)
            >>> await doc.safe()
            >>> doc.status
            'safe'
        """
        goal = f"{self._owner.faulty_max + 1} members hold every edit"
        reported = self._doubtful  # read first: every caller that waits must get the error
        await self._until(lambda: self.status == "safe", timeout_ms, goal)
        self._doubtful = self._outbox.reported = self._outbox.doubtful
        if count := self._doubtful - reported:
            raise errors.Indeterminate(
                f"{count} edits of {self.name!r} are too old to merge, and may be lost: check the "
                "document, and give each device that works offline a key of its own"
            )

    async def changes(self) -> AsyncIterator[Change]:
        """Follow the document: get its current version, and then each new one.

        Returns:
            An endless asynchronous iterator of `Change`. It skips versions if you read slowly.

        Raises:
            DocumentDeleted: If the document was deleted.

        Example:
            >>> with other_client.doc("chat").edit() as edit:
            ...     edit.insert("body", 0, "Hello")
            >>> async for change in client.doc("chat").changes():
            ...     if change.view:
            ...         break
            >>> change.view
            {'body': 'Hello'}
        """
        event = self._owner.listen(self.name)
        seen: tuple[tuple[bytes, ...], int] | None = None
        try:
            while not self._owner.is_stopped:
                await self._owner.edits.until_none()
                event.clear()
                heads = tuple(self.heads)
                # A compaction can move an edit that came very late, without changing the heads.
                version = (heads, self.document.compactions)
                if version != seen:
                    seen = version
                    yield Change(heads, self.view())
                else:
                    await event.wait()
            self._owner.check_running()
        finally:
            self._documents.unlisten(self.name, event)

    def _check_exists(self) -> None:
        if self._outbox.is_deleted:
            raise errors.DocumentDeleted(
                f"the document {self.name!r} was deleted, and this copy with all its edits: open "
                "it again to use the name"
            )

    def _is_synced(self, seen: set[int]) -> bool:
        if self._owner.is_forbidden(self.name):
            message = f"{MAY_NOT_READ} {self.name!r}: it needs the right to read the key"
            raise errors.Refused(Code.PERMISSION_DENIED, f"{message} {'documents/' + self.name!r}")
        # While others keep editing, the members rarely have one version at the same moment.
        seen.update(self._owner.members_in_sync(self.name))
        return len(seen) >= self._owner.sync_quorum

    async def _until(self, holds: Callable[[], bool], timeout_ms: int, goal: str) -> None:
        """Wait until `holds` returns True. `goal` describes that condition in the error message."""
        event = self._owner.listen(self.name)
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                while self._outbox.is_deleted or not holds():
                    self._check_exists()
                    if self._owner.is_stopped:
                        raise errors.ClientClosed(f"{self.name!r} was closed: open it again")
                    event.clear()
                    await event.wait()
        except TimeoutError:
            connections = self._owner.describe_connections()
            message = f"not within {timeout_ms / 1000:g} s: {goal} ({connections})"
            if self.status == "local":
                message += ". Edits are sent again while the client runs"
                raise errors.NotEnoughReplies(message) from None
            raise errors.TimedOut(message) from None
        finally:
            self._documents.unlisten(self.name, event)
