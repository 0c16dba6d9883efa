"""Collects a user's edits and turns them into one operation.

Each edit is applied to the document at once. The user works with positions and values, and the
operation refers to earlier operations. Text that is typed letter by letter becomes a single
insertion, and letters deleted one after another become a single range.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Literal, cast

from dwcp._arguments import checked
from dwcp.crdt.coverage import make_dot, session_of
from dwcp.crdt.document_state import BadEdit, DocumentState
from dwcp.crdt.graph import Graph
from dwcp.crdt.objects import MapObject, Register, SequenceObject, SetObject
from dwcp.crdt.sequence import ROOT_ELEMENT
from dwcp.crdt.values import Value, check_value, plain
from dwcp.wire.documents.operations import (
    MAX_DEPTH,
    ROOT,
    Add,
    Assign,
    Delete,
    Discard,
    Edit,
    Increment,
    Insert,
    Kind,
    Make,
    Operation,
    OperationBody,
    Range,
    Remove,
)

Path = str | tuple[str, ...]


def path_of(path: Path) -> tuple[str, ...]:
    """Return a path as a tuple of keys. A single key may be given as a string."""
    keys = (path,) if isinstance(path, str) else tuple(path)
    if not keys or len(keys) > MAX_DEPTH:
        raise BadEdit(f"a path has 1 to {MAX_DEPTH} keys, this one {len(keys)}")
    return keys


def _checked(value: Value) -> Value:
    """Check a value and return a copy for the document. Raises BadValue."""
    check_value(value)
    return plain(value)


class _Run:
    """An insertion that can still grow."""

    def __init__(
        self, path: tuple[str, ...], kind: Any, parent: tuple[int, int], last: int
    ) -> None:
        self.path = path
        self.kind = kind
        self.parent = parent
        self.position = 0
        self.after: tuple[int, int] | None = None
        self.parts: list[Any] = []
        self.last = last

    def edit(self) -> Insert:
        content: Any
        if self.kind == "text":
            content = "".join(self.parts)
        else:
            content = tuple(item for part in self.parts for item in part)
        right = self.after is None
        return Insert(self.path, self.kind, self.parent, right, content, self.position, self.after)


class _Cut:
    """A deletion that can still grow."""

    def __init__(self, path: tuple[str, ...], kind: Any) -> None:
        self.path = path
        self.kind = kind
        self.ranges: list[Range] = []

    def take(self, reference: int, offset: int, count: int) -> None:
        """Add a range. It is merged with the last one if they are adjacent."""
        if self.ranges:
            last, start, length = self.ranges[-1]
            if last == reference and start + length == offset:
                self.ranges[-1] = (last, start, length + count)
                return
            if last == reference and offset + count == start:
                self.ranges[-1] = (last, offset, count + length)
                return
        self.ranges.append((reference, offset, count))

    def edit(self) -> Delete:
        return Delete(self.path, self.kind, tuple(self.ranges))


@checked
class Transaction:
    """The changes of one `with doc.edit()` block. Each takes effect in the local copy at once.

    A path is a key, or a tuple of keys in nested maps. Objects and the maps above them are created
    when they are first changed. A transaction cannot be used after its block.

    Attributes:
        operation: After the block, the signed edit. None if nothing was changed.
    """

    def __init__(
        self, state: DocumentState, graph: Graph, heads: Collection[int] | None = None
    ) -> None:
        self.operation: Operation | None = None
        self._state = state
        self._graph = graph
        self._number = len(graph)
        chosen = sorted(graph.heads) if heads is None else sorted(heads)
        self._heads = tuple(graph.hashes[number] for number in chosen)
        self._references = {self._number: 0}
        self._references |= {number: at + 1 for at, number in enumerate(chosen)}
        self._numbers = list(self._references)
        self._names: list[bytes] = []
        self._edits: list[Edit | _Run | _Cut] = []
        self._open = True

    def _close(self) -> None:
        """End the transaction. Later edits fail, because no operation would contain them."""
        self._open = False

    @property
    def _edited(self) -> bool:
        """True if there are edits."""
        return bool(self._edits)

    def set(self, path: Path, value: Value, kind: Literal["lww", "mv"] = "lww") -> None:
        """Write a value. It replaces all values that this client has seen at the path.

        Args:
            path: The value's path.
            value: Any JSON value. It is merged as a whole, even if it is a list or an object.
            kind: What concurrent writes show: `"lww"` the last one, `"mv"` a list of all.

        Raises:
            BadValue: If `value` is not JSON.
            BadEdit: If the path is empty or has more than 32 keys.

        Example:
            >>> doc = client.doc("set")
            >>> with doc.edit() as edit:
            ...     edit.set(("window", "size"), [800, 600])
            >>> doc.view()
            {'window': {'size': [800, 600]}}
        """
        keys, value = path_of(path), _checked(value)
        register = self._state.find(keys, kind)
        over = tuple(register.writes) if isinstance(register, Register) else ()
        references = tuple(self._reference(number) for number in over)
        self._apply(Assign(keys, kind, value, references))

    def increment(
        self,
        path: Path,
        amount: int = 1,
        kind: Literal["g-counter", "pn-counter"] = "pn-counter",
    ) -> None:
        """Add to a counter, which starts at 0. Concurrent changes add up.

        Args:
            path: The counter's path.
            amount: The number to add, from -2**53 to 2**53.
            kind: `"pn-counter"`, or `"g-counter"` for a counter that can only increase.

        Raises:
            BadEdit: If the path is invalid, or `amount` is below 1 for a `"g-counter"`.

        Example:
            >>> doc = client.doc("increment")
            >>> with doc.edit() as edit:
            ...     edit.increment("stock", 10)
            ...     edit.increment("stock", -3)
            >>> doc.view()
            {'stock': 7}
        """
        self._apply(Increment(path_of(path), kind, amount))

    def add(
        self, path: Path, value: Value, kind: Literal["g-set", "2p-set", "or-set"] = "or-set"
    ) -> None:
        """Add a value to a set.

        Args:
            path: The set's path.
            value: Any JSON value.
            kind: `"or-set"`, `"2p-set"` if removed values must never return, or `"g-set"` if
                values are never removed.

        Raises:
            BadValue: If `value` is not JSON.
            BadEdit: If the path is empty or has more than 32 keys.

        Example:
            >>> doc = client.doc("add")
            >>> with doc.edit() as edit:
            ...     edit.add("tags", "draft")
            ...     edit.add("tags", "draft")
            >>> doc.view()
            {'tags': ['draft']}
        """
        self._apply(Add(path_of(path), kind, _checked(value)))

    def discard(
        self, path: Path, value: Value, kind: Literal["2p-set", "or-set"] = "or-set"
    ) -> None:
        """Remove a value from a set, if the set contains it.

        Args:
            path: The set's path.
            value: The JSON value to remove.
            kind: The set's type. In an `"or-set"`, a concurrent addition wins. A `"2p-set"` never
                contains the value again.

        Raises:
            BadValue: If `value` is not JSON.
            BadEdit: If the path is empty or has more than 32 keys.

        Example:
            >>> doc = client.doc("discard")
            >>> with doc.edit() as edit:
            ...     edit.add("tags", "draft")
            ...     edit.add("tags", "urgent")
            ...     edit.discard("tags", "draft")
            >>> doc.view()
            {'tags': ['urgent']}
        """
        keys, value = path_of(path), _checked(value)
        members = self._state.find(keys, kind)
        if not isinstance(members, SetObject) or value not in members:
            return
        over = members.additions(value) if kind == "or-set" else []
        references = tuple(self._reference(number) for number in over)
        self._apply(Discard(keys, kind, value, references))

    def make(self, path: Path, kind: Kind) -> None:
        """Create an empty object, unless it exists. Other changes don't need this first.

        Args:
            path: The object's path.
            kind: Its type, such as `"map"`, `"text"` or `"list"`.

        Raises:
            BadEdit: If the path is empty or has more than 32 keys.

        Example:
            >>> doc = client.doc("make")
            >>> with doc.edit() as edit:
            ...     edit.make("body", "text")
            >>> doc.view()
            {'body': ''}
        """
        self._apply(Make(path_of(path), kind))

    def remove(self, path: Path) -> None:
        """Remove a key of a map, with everything below it. Concurrent changes below it stay.

        Args:
            path: The key's path.

        Raises:
            BadEdit: If the path is empty or has more than 32 keys.

        Example:
            >>> doc = client.doc("remove")
            >>> with doc.edit() as edit:
            ...     edit.set("title", "Plan")
            ...     edit.set(("draft", "title"), "Idea")
            ...     edit.remove("draft")
            >>> doc.view()
            {'title': 'Plan'}
        """
        keys = path_of(path)
        self._refer_to_contributors(keys)
        self._apply(Remove(keys))

    def insert(self, path: Path, position: int, content: str | Sequence[Value]) -> None:
        """Insert a string into a text, or values into a list.

        Args:
            path: The path of the text or list.
            position: The index to insert before, from 0 to the length. A text counts Unicode
                code points.
            content: A string for a text, or a sequence of JSON values for a list.

        Raises:
            BadEdit: If the path is invalid, or `position` is out of range.
            BadValue: If a value is not JSON, or the string is not valid Unicode.

        Example:
            >>> doc = client.doc("insert")
            >>> with doc.edit() as edit:
            ...     edit.insert("body", 0, "Hd")
            ...     edit.insert("body", 1, "ello worl")
            ...     edit.insert("sizes", 0, [1, 2])
            >>> doc.view()
            {'body': 'Hello world', 'sizes': [1, 2]}
        """
        kind: Literal["text", "list"] = "text" if isinstance(content, str) else "list"
        run: Any = content if kind == "text" else tuple(_checked(item) for item in content)
        keys = path_of(path)
        length = self._length(keys, kind)
        if not 0 <= position <= length:
            raise BadEdit(f"position {position} is outside a {kind} of {length}")
        if not run:
            return
        self._state.check(
            (Insert(keys, kind, (ROOT, 0), right=True, content=run),), (self._number,)
        )
        sequence = cast("SequenceObject", self._state.object_at(keys, kind))
        sequence.touch(self._number)
        parent, right = sequence.elements.place(position)
        growing = self._growing_run(keys, kind, parent, right=right)
        if growing is None:
            growing = _Run(keys, kind, self._element(sequence, parent), parent)
            growing.position = position
            if not right:
                before = sequence.elements.element_at(position - 1) if position else ROOT_ELEMENT
                growing.after = self._element(sequence, before)
            self._edits.append(growing)
        first = sequence.elements.insert(self._number, parent, run, right=right)
        growing.parts.append(run)
        growing.last = first + len(run) - 1

    def delete(
        self, path: Path, position: int, count: int = 1, kind: Literal["list", "text"] = "text"
    ) -> None:
        """Delete consecutive characters of a text, or values of a list.

        Args:
            path: The path of the text or list.
            position: The index of the first element to delete.
            count: The number of elements.
            kind: `"text"` or `"list"`.

        Raises:
            BadEdit: If the path is invalid, or the elements are out of range.

        Example:
            >>> doc = client.doc("delete")
            >>> with doc.edit() as edit:
            ...     edit.insert("body", 0, "Hello world")
            ...     edit.delete("body", 5, 6)
            >>> doc.view()
            {'body': 'Hello'}
        """
        keys = path_of(path)
        length = self._length(keys, kind)
        if count < 0 or not 0 <= position <= length - count:
            raise BadEdit(f"{count} elements from {position} are outside a {kind} of {length}")
        if not count:
            return
        sequence = cast("SequenceObject", self._state.object_at(keys, kind))
        runs = list(sequence.elements.runs(position, count))
        last = self._edits[-1] if self._edits else None
        if not (isinstance(last, _Cut) and (last.path, last.kind) == (keys, kind)):
            last = _Cut(keys, kind)
            self._edits.append(last)
        for first, length in runs:
            self._cut(sequence, last, first, length)

    def length(self, path: Path, kind: Literal["list", "text"]) -> int:
        """Get the length of a text or list, including this transaction's changes.

        Args:
            path: The path of the text or list.
            kind: `"text"` or `"list"`.

        Returns:
            The number of code points or values. 0 if the object does not exist.

        Raises:
            BadEdit: If the path is empty or has more than 32 keys.

        Example:
            >>> doc = client.doc("length")
            >>> with doc.edit() as edit:
            ...     edit.insert("body", 0, "Hello")
            ...     print(edit.length("body", "text"))
            5
        """
        return self._length(path_of(path), kind)

    def _refer_to_contributors(self, keys: tuple[str, ...]) -> None:
        """Name the newest operation of each session that changed something below a key.

        An image has no edges. These names tell a replica which of its rows the author had seen.
        """
        place = self._state.find(keys[:-1], "map") if keys[:-1] else self._state.root
        if isinstance(place, MapObject):
            numbers = {n for item in place.ordered(keys[-1]) for n in item.contributors()}
            numbers.discard(self._number)
            # By stamp, as other replicas compare them. A liar's stamps need not rise.
            dots = sorted((self._graph.dot(number), number) for number in numbers)
            newest = {session_of(dot): number for dot, number in dots}
            for number in newest.values():
                self._reference(number)

    # The underscores here and on `_close` and `_edited` hide these methods from applications, not
    # from this package.

    def _body(
        self, document: str, author: bytes, epoch: int, session: int, now_ms: int
    ) -> OperationBody:
        """Build the part of the operation that the author signs."""
        latest = self._graph.latest(author)
        previous = 0 if latest is None else self._reference(latest)
        dot = make_dot(author, session, 0)
        # An image that has this operation counts the session's earlier ones as covered.
        if (before := self._graph.newest_in_session(dot)) is not None:
            self._reference(before)
        numbers = self._numbers[1:]
        links = [self._graph.links(number) for number in numbers]
        return OperationBody(
            document,
            epoch,
            1 if latest is None else self._graph.links(latest).counter + 1,
            1 + max((link.lamport for link in links), default=0),
            previous,
            self._heads,
            tuple(self._names),
            session,
            max(now_ms, 1 + self._graph.last_stamp(dot)),
            b"".join(link.dot for link in links),
            tuple(e.edit() if isinstance(e, _Run | _Cut) else e for e in self._edits),
        )

    def _apply(self, edit: Edit) -> None:
        """Apply an edit at once. No operation can be concurrent with it."""
        assert self._open, "the transaction has ended: begin another"
        self._state.check((edit,), self._numbers)
        self._state.apply((edit,), self._numbers, frozenset)
        self._edits.append(edit)

    def _reference(self, number: int) -> int:
        """Return the reference number of an operation. It gets one if it has none yet."""
        known = self._references.get(number)
        if known is None:
            known = self._references[number] = len(self._references)
            self._numbers.append(number)
            self._names.append(self._graph.hashes[number])
        return known

    def _length(self, keys: tuple[str, ...], kind: Kind) -> int:
        assert self._open, "the transaction has ended: begin another"
        sequence = self._state.find(keys, kind)
        return len(sequence.elements) if isinstance(sequence, SequenceObject) else 0

    def _element(self, sequence: SequenceObject, element: int) -> tuple[int, int]:
        if element == ROOT_ELEMENT:
            return ROOT, 0
        operation, offset = sequence.elements.name(element)
        return self._reference(operation), offset

    def _growing_run(
        self, keys: tuple[str, ...], kind: Kind, parent: int, *, right: bool
    ) -> _Run | None:
        """Find the last insertion, if a new one at this place continues it."""
        last = self._edits[-1] if self._edits else None
        if isinstance(last, _Run) and right and last.parts and last.last == parent:
            return last if (last.path, last.kind) == (keys, kind) else None
        return None

    def _cut(self, sequence: SequenceObject, cut: _Cut, first: int, count: int) -> None:
        """Delete elements with consecutive numbers, and record the ranges by operation."""
        sequence.elements.delete(first, count)
        while count:
            operation, offset = sequence.elements.name(first)
            taken = min(count, sequence.elements.count_of(operation) - offset)
            cut.take(self._reference(operation), offset, taken)
            first += taken
            count -= taken
