"""Documents that several browser windows edit together.

Each client of this gateway has one replica of a document in memory, which syncs with the members.
All windows of its users share that replica. A window sends an edit of a text together with the
version that it has seen. Its positions then name elements of that version, so that the edit is
applied at the right place, whatever others have typed since.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

from dwcp import errors
from dwcp.client import Client
from dwcp.crdt import (
    BadEdit,
    BadValue,
    OperationRefused,
    OutboxFull,
    StoreFull,
    Transaction,
    conflicts,
)
from dwcp.crdt.graph import Graph
from dwcp.crdt.objects import MapObject, SequenceObject
from dwcp.crdt.sequence import ElementSequence
from dwcp.documents.doc import Doc
from dwcp.driver import driver_of
from dwcp.keys import KeyRights, grants_of, prefix_end
from dwcp.rights import denied, keys_text
from dwcp.wire.codes import Code
from dwcp.wire.constants import NAME_MAX
from dwcp.wire.operations import PutRequest, RangeRequest
from dwcp.wire.rights import NO_RIGHTS
from dwcp.wire.sites import rights_in
from dwcp_console.users import session_of
from dwcp_gateway.backend import Backend

TOO_OLD: Final = "your version of the document is too old"
VERSIONS_MAX: Final = 200
"""Versions of a document that edits may still refer to."""
OPEN_MAX: Final = 100
"""Documents that each client keeps in memory."""
NAMES_MAX: Final = 100

Path = Annotated[tuple[str, ...], Meta(min_length=1, max_length=32)]
Runs = tuple[tuple[int, int], ...]
"""The visible elements of a text: the first one and the length of each run."""


class Choice(Struct, frozen=True, rename="camel"):
    """One of several values that were written at the same time, and by which client."""

    value: Any
    author: str


class Field(Struct, frozen=True, rename="camel"):
    """An object of the document. `choices` are empty unless its values conflict."""

    path: Path
    kind: str
    value: Any
    choices: tuple[Choice, ...] = ()


class DocumentView(Struct, frozen=True, rename="camel"):
    """A version of a document."""

    version: int
    fields: tuple[Field, ...]


class SpliceEdit(Struct, frozen=True, tag="splice"):
    """Replace `remove` characters from position `at` on, as counted in `version`.

    A window repeats an edit whose outcome is unknown. One with the same `id` is applied only once.
    """

    path: Path
    version: int
    at: Annotated[int, Meta(ge=0)]
    remove: Annotated[int, Meta(ge=0)]
    insert: str
    id: Annotated[str, Meta(max_length=64)] = ""


class AssignEdit(Struct, frozen=True, tag="assign"):
    """Write a value. This also ends a conflict."""

    path: Path
    value: Any


class MakeEdit(Struct, frozen=True, tag="make"):
    """Add an empty text."""

    path: Path


class RemoveEdit(Struct, frozen=True, tag="remove"):
    """Remove everything at a path."""

    path: Path


class DocumentEdit(Struct, frozen=True):
    """An edit of the document with this name."""

    name: Annotated[str, Meta(min_length=1, max_length=NAME_MAX)]
    edit: SpliceEdit | AssignEdit | MakeEdit | RemoveEdit


class Names(Struct, frozen=True):
    """A page of documents' names, in order. `more` is true if others follow."""

    names: tuple[str, ...]
    more: bool


async def document_names(backend: Backend, prefix: str, after: str) -> Names:
    """The documents that the user may read, with this prefix and after this name."""
    names: list[str] = []
    more = True
    for first, end in await _readable(backend, prefix):
        after = max(after, _name_before(first))
        while more and len(names) <= NAMES_MAX and _key_of(after) + b"\0" < end:
            page = await backend.client.list_documents(
                prefix, after=after, timeout_ms=backend.timeout_ms
            )
            names += [name for name in page.names if await _may_read(backend, name)]
            # `after` is never sent to the page: it may be a name that the user must not see.
            more = page.more
            after = page.after
    return Names(tuple(names[:NAMES_MAX]), len(names) > NAMES_MAX)


async def _readable(backend: Backend, prefix: str) -> list[tuple[bytes, bytes]]:
    """The intervals of documents' keys with this prefix that the user may read, in order."""
    low = _key_of("") + prefix.encode(errors="replace")
    high = prefix_end(low)
    if (rights := (await session_of(backend)).rights) is None:
        return [(low, high)]
    intervals = (
        (one.key, high if one.range_end == b"\0" else one.range_end or one.key + b"\0")
        for one in rights
        if one.read
    )
    return sorted((max(a, low), min(b, high)) for a, b in intervals if a < high and b > low)


def _name_before(key: bytes) -> str:
    """A name just below that of a document's key. A listing can only start after a name."""
    name = key.removeprefix(_key_of("")).decode(errors="replace").partition("\ufffd")[0]
    head = name[: NAME_MAX - 1][:-1]
    last = name[: NAME_MAX - 1][-1:]
    if last in ("", "\0", "\ue000"):  # no valid character comes just before these
        return head
    return head + chr(ord(last) - 1) + chr(sys.maxunicode)


async def _may_read(backend: Backend, name: str) -> bool:
    try:
        await backend.rights.permit(RangeRequest(_key_of(name)))
    except errors.Refused as refused:
        if refused.code != Code.PERMISSION_DENIED:
            raise
        return False
    return True


class OpenDocuments:
    """The documents that are open in browsers, by client and name."""

    def __init__(self, sync_ms: int = 5_000, open_max: int = OPEN_MAX) -> None:
        self._open_max = open_max
        self._sync_ms = sync_ms
        self._open: dict[Client, dict[str, OpenDocument | None]] = {}
        """A document is None until it has been synced. The client already holds it then."""

    def forget(self, client: Client) -> None:
        """Drop the documents of a client that is closed."""
        self._open.pop(client, None)

    async def open(self, backend: Backend, name: str, *, write: bool = False) -> OpenDocument:
        """Open a document, and sync it with the members. Raises errors.DWCPError.

        The members check what the client may do. Users of etcd's API need the same rights to the
        key documents/NAME.
        """
        if not 0 < len(name) <= NAME_MAX:
            raise errors.Refused(Code.INVALID_ARGUMENT, f"a name has 1 to {NAME_MAX} characters")
        rights_key = _key_of(name)
        await backend.rights.permit(PutRequest(rights_key) if write else RangeRequest(rights_key))
        client = backend.client
        _check_reader(client, rights_key)
        while (
            name not in (opened := self._open.setdefault(client, {}))
            and len(opened) >= self._open_max
        ):
            await self._close_all(client, opened)
        if (document := opened.setdefault(name, None)) is None or document.doc.status == "deleted":
            opened[name] = None
            doc = client.doc(name)
            try:
                await doc.synced(self._sync_ms)
            except (errors.TimedOut, errors.NotEnoughReplies):
                if not doc.heads:  # else editing needs no quorum, and windows get the rest later
                    raise
            if self._open.get(client) is not opened:
                raise errors.Busy("the document was closed to make room for others: try again")
            document = opened[name] = opened[name] or OpenDocument(backend, doc, rights_key)
        return document

    async def _close_all(self, client: Client, opened: dict[str, OpenDocument | None]) -> None:
        """Make room. Windows connect again, as after a restart. Raises errors.Busy."""
        if sum(bool(one and one.windows) for one in opened.values()) >= self._open_max // 2:
            raise errors.Busy("too many documents are open in the console: close some windows")
        # An edit that members refuse never gets safe. Its window has not been told that it is.
        with suppress(TimeoutError, errors.DWCPError):
            async with asyncio.timeout(self._sync_ms / 1000):
                while unsafe := [o for o in opened.values() if o and o.doc.status == "local"]:
                    await unsafe[0].doc.safe()
        if self._open.get(client) is opened:
            del self._open[client]
            driver_of(client).close_documents()


def _check_reader(client: Client, key: bytes) -> None:
    """Raise errors.Refused unless the client may read a document. Our copy outlasts that right."""
    rights = rights_in(client.record).get(client.public_key, NO_RIGHTS)
    if not KeyRights(grants_of(rights)).covers(key, b"", write=False):
        raise denied(f"to read {keys_text(key, b'')}", client.record)


def _key_of(name: str) -> bytes:
    return f"documents/{name}".encode()


@dataclass(frozen=True, slots=True)
class _Seen:
    """A text's visible elements in one version, with the numbering of that time."""

    runs: Runs
    sequence: ElementSequence
    graph: Graph

    def now(self, elements: list[int], sequence: ElementSequence, graph: Graph) -> list[int]:
        """The numbers of these elements after any compaction. Raises errors.Refused."""
        if graph is self.graph:
            return elements
        numbers = []
        for operation, offset in map(self.sequence.name, elements):
            number = graph.numbers.get(self.graph.hashes[operation])
            if number is None:
                number = graph.row_with(self.graph.dot(operation))
            if offset >= sequence.count_of(number):
                raise errors.Refused(Code.OUT_OF_RANGE, TOO_OLD)
            numbers.append(sequence.element(number, offset))
        return numbers


class OpenDocument:
    """One replica, and the latest versions that windows may have seen."""

    def __init__(self, backend: Backend, doc: Doc, key: bytes) -> None:
        self._key = key
        self._backend = backend
        self.doc = doc
        self.windows = 0
        """How many windows follow this document."""
        self._heads: list[bytes] | None = None
        self._generation = doc.document.generation
        self._version = time.time_ns() // 1_000_000  # above those from before a restart
        self._first = self._version
        """The first version since the document's elements were last numbered."""
        self._texts: OrderedDict[int, dict[Path, _Seen]] = OrderedDict()
        self._applied: deque[str] = deque(maxlen=VERSIONS_MAX)
        """The ids of the latest edits. An older edit's version is forgotten, so it is refused."""

    async def versions(self, reader: Backend) -> AsyncIterator[bytes]:
        """JSON of the current version, and of each later one that the reader may see."""
        self.windows += 1
        try:
            async for _ in self.doc.changes():
                # The replica is shared, so the members cannot check this reader for us.
                await reader.rights.permit(RangeRequest(self._key))
                _check_reader(reader.client, self._key)
                yield msgspec.json.encode(self._view())
        finally:
            self.windows -= 1

    async def edit(self, edit: SpliceEdit | AssignEdit | MakeEdit | RemoveEdit) -> int:
        """Apply an edit, and return a version that has it, once d+1 members have stored it."""
        edit_id = edit.id if isinstance(edit, SpliceEdit) else ""
        try:
            if not edit_id or edit_id not in self._applied:
                with self.doc.edit() as transaction:
                    self._apply(transaction, edit)
                self._applied.append(edit_id)
        except OperationRefused as refused:
            raise errors.Refused(Code.PERMISSION_DENIED, str(refused)) from None
        except (BadEdit, BadValue) as error:
            raise errors.Refused(Code.INVALID_ARGUMENT, str(error)) from None
        except (OutboxFull, StoreFull) as error:
            raise errors.Busy(str(error)) from None
        version = self.record_version()
        await self.doc.safe(self._backend.timeout_ms)
        return version

    def _apply(
        self, transaction: Transaction, edit: SpliceEdit | AssignEdit | MakeEdit | RemoveEdit
    ) -> None:
        match edit:
            case SpliceEdit():
                self._splice(transaction, edit)
            case AssignEdit(path, value):
                register = self.doc.document.find(path, "mv")
                transaction.set(path, value, "lww" if register is None else "mv")
            case MakeEdit(path):
                transaction.make(path, "text")
            case RemoveEdit(path):
                transaction.remove(path)

    def _splice(self, transaction: Transaction, edit: SpliceEdit) -> None:
        texts = self._texts.get(edit.version)
        if texts is None:
            raise errors.Refused(Code.OUT_OF_RANGE, TOO_OLD)
        text = self.doc.document.find(edit.path, "text")
        then = texts.get(edit.path)
        seen = [] if then is None else list(_elements(then.runs))
        if edit.at + edit.remove > len(seen):
            raise errors.Refused(Code.INVALID_ARGUMENT, "the edit is outside the text")
        at = 0
        if isinstance(text, SequenceObject) and then is not None:
            touched = seen[max(0, edit.at - 1) : edit.at + edit.remove]
            gone = then.now(touched, text.elements, self.doc.document.graph)
            at = _after(text.elements, gone.pop(0)) if edit.at else 0
            for position, count in _current_spans(text.elements, gone):
                transaction.delete(edit.path, position, count)
        transaction.insert(edit.path, at, edit.insert)

    def record_version(self) -> int:
        """Number the current version, and remember the elements of its texts."""
        heads = self.doc.heads
        generation = self.doc.document.generation
        if generation != self._generation:  # each older one would keep a copy in memory
            self._texts = OrderedDict(
                item for item in self._texts.items() if item[0] >= self._first
            )
            self._first = self._version + 1
        if (heads, generation) != (self._heads, self._generation):
            self._heads = heads
            self._generation = generation
            self._version += 1
            root = self.doc.document.state.root
            graph = self.doc.document.graph
            self._texts[self._version] = {
                path: _Seen(tuple((at, len(run)) for at, run in text.runs(0, size)), text, graph)
                for path, item, _ in _objects((), root, root.view())
                if isinstance(item, SequenceObject) and (size := len(text := item.elements))
            }
            while len(self._texts) > VERSIONS_MAX:
                self._texts.popitem(last=False)
        return self._version

    def _view(self) -> DocumentView:
        version = self.record_version()
        document = self.doc.document
        choices = {
            conflict.path: tuple(
                Choice(candidate.value, candidate.client) for candidate in conflict.candidates
            )
            for conflict in conflicts(document)
        }
        fields = (
            Field(path, item.kind if item else "lww", value, choices.get(path, ()))
            for path, item, value in _objects((), document.state.root, document.view())
        )
        return DocumentView(version, tuple(fields))


def _objects(path: Path, parent: MapObject, view: Any) -> Iterator[tuple[Path, Any, Any]]:
    """All that a map shows except maps: (path, object, value). A dict's field has no object."""
    for key, value in sorted(view.items()):
        *_, item = None, *parent.kinds(key)
        if isinstance(item, MapObject):
            yield from _objects((*path, key), item, value)
        else:
            yield (*path, key), item, value


def _elements(runs: Runs) -> Iterator[int]:
    for first, length in runs:
        yield from range(first, first + length)


def _after(sequence: ElementSequence, element: int) -> int:
    """The position after an element, or its former position if it is deleted."""
    position = sequence.position_of(element)
    return position + _is_visible(sequence, element, position)


def _is_visible(sequence: ElementSequence, element: int, position: int) -> bool:
    return position < len(sequence) and sequence.element_at(position) == element


def _current_spans(sequence: ElementSequence, elements: list[int]) -> list[tuple[int, int]]:
    """Where these elements are now, as (position, count), the last ones first."""
    places = [(sequence.position_of(element), element) for element in elements]
    positions = sorted(p for p, element in places if _is_visible(sequence, element, p))
    ends = [0, *(n for n, (a, b) in enumerate(pairwise(positions), 1) if b != a + 1)]
    parts = [positions[a:b] for a, b in pairwise([*ends, len(positions)])]
    return [(part[0], len(part)) for part in reversed(parts) if part]
