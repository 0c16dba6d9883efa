"""A document's state: checks edits and applies them.

`check` depends only on the edits and on the operations that they refer to, which are all
predecessors. Every replica therefore reaches the same result. After a successful `check`, `apply`
cannot fail. An element that compaction has forgotten cannot be checked, so it is never a reason
to refuse an edit: what was valid stays valid.
"""

from __future__ import annotations

from collections import Counter as Tally
from collections.abc import Callable, Container, Sequence
from typing import Any, cast

from dwcp.crdt.objects import (
    Counter,
    MapObject,
    Object,
    Orders,
    Register,
    SequenceObject,
    SetObject,
    builds_on,
    layered,
)
from dwcp.crdt.sequence import ROOT_ELEMENT, ElementSequence
from dwcp.crdt.values import Value, check_value, plain
from dwcp.errors import NotExecuted
from dwcp.wire.documents.operations import (
    ROOT,
    Add,
    Assign,
    DeleteElements,
    Discard,
    Edit,
    Element,
    Increment,
    Insert,
    Kind,
    Remove,
)

Concurrent = Callable[[], Container[int]]
"""The operations here that do not precede the one being applied."""


class BadEdit(NotExecuted, ValueError):  # noqa: N818 - the name says what happened
    """An edit that is invalid, or does not fit the document. The message says what is wrong."""


class DocumentState:
    """The root map, with the operations that change it."""

    def __init__(self, orders: Orders, floor: int = 0) -> None:
        self.root = MapObject(orders)
        self._floor = floor

    def view(self) -> Value:
        """The document as JSON."""
        return self.root.view()

    def find(self, path: tuple[str, ...], kind: Kind) -> Object | None:
        """Return the object at a path, or None if it was never created."""
        place = self.root
        for key in path[:-1]:
            if not isinstance(inner := place.children.get(key, {}).get("map"), MapObject):
                return None
            place = inner
        return place.children.get(path[-1], {}).get(kind)

    def get(self, path: tuple[str, ...], kind: Kind) -> Value:
        """One object as JSON, or None. A plain value and what builds on it count as one."""
        *_, (objects, values) = self.root.along(path)
        shown = start = plain(values[-1]) if values and builds_on(kind, values[-1]) else None
        for item in objects:
            is_part = item.kind == kind or (kind == "lww" and builds_on(item.kind, start))
            if is_part and item.present:
                shown = layered(item, shown)
        return shown

    def object_at(self, path: tuple[str, ...], kind: Kind) -> Object:
        """Return the object at a path. It is created if it is missing."""
        return self._map_at(path[:-1]).child(path[-1], kind)

    def _map_at(self, path: tuple[str, ...]) -> MapObject:
        place = self.root
        for key in path:
            place = cast("MapObject", place.child(key, "map"))
        return place

    # validating

    def check(self, edits: Sequence[Edit], names: Sequence[int]) -> None:
        """Raise BadEdit or BadValue if an edit is invalid.

        `names[k]` is the operation of reference k.
        """
        inserted: Tally[tuple[tuple[str, ...], str]] = Tally()
        for edit in edits:
            match edit:
                case Assign() | Discard():
                    check_value(edit.value)
                    _check_references(edit.over, names)
                case Add():
                    check_value(edit.value)
                case Increment():
                    if edit.kind == "g-counter" and edit.amount < 1:
                        raise BadEdit("a g-counter can only increase: use a pn-counter")
                case Insert():
                    self._check_insert(edit, names, inserted[edit.path, edit.kind])
                    inserted[edit.path, edit.kind] += len(edit.content)
                case DeleteElements():
                    self._check_delete(edit, names, inserted[edit.path, edit.kind])
                case _:
                    pass

    def _check_insert(self, edit: Insert, names: Sequence[int], own: int) -> None:
        if isinstance(edit.content, str) != (edit.kind == "text") or not edit.content:
            raise BadEdit("insert a string into a text, or values into a list; never nothing")
        for value in (edit.content,) if edit.kind == "text" else edit.content:
            check_value(value)
        if edit.after is not None and edit.after[0] != ROOT:
            _check_references(edit.after[:1], names)
        reference, offset = edit.parent
        if reference == ROOT:
            if offset or not edit.right:
                raise BadEdit(
                    "an insertion at the root must be on the right, and without an offset"
                )
            return
        self._check_elements(edit, names, own, reference, offset + 1)

    def _check_delete(self, edit: DeleteElements, names: Sequence[int], own: int) -> None:
        if not edit.ranges:
            raise BadEdit("a deletion needs at least one range")
        for reference, offset, count in edit.ranges:
            if reference == ROOT or count < 1:
                raise BadEdit("a range needs at least one element, and never the root")
            self._check_elements(edit, names, own, reference, offset + count)

    def _check_elements(
        self,
        edit: Insert | DeleteElements,
        names: Sequence[int],
        own: int,
        reference: int,
        needed: int,
    ) -> None:
        """Check that an operation inserted at least `needed` elements into this edit's sequence."""
        _check_references((reference,), names)
        if reference == 0:
            count = own
        else:
            sequence = self.find(edit.path, edit.kind)
            count = 0
            if isinstance(sequence, SequenceObject):
                count = sequence.elements.count_of(names[reference])
            if not count and names[reference] < self._floor:
                return
        # A missing element could be mistaken for one of another operation, and which one would
        # depend on the order of arrival. Replicas would then differ.
        if count < needed:
            raise BadEdit(f"an edit refers to element {needed - 1} of {count} inserted ones")

    # applying

    def apply(self, edits: Sequence[Edit], names: Sequence[int], concurrent: Concurrent) -> None:
        """Apply checked edits as if in order. `names[0]` is the number of their own operation.

        A removal has to look at everything below its key. To do that only once, however often the
        operation repeats it, removals come first, and the edits that they undo are left out.
        """
        removals = _Removals()
        undone = [removals.undo(edit) for edit in reversed(edits)]
        if paths := removals.outermost():
            kept = concurrent()
            for path in paths:
                self._map_at(path[:-1]).remove(path[-1], kept)
        for edit, is_undone in zip(edits, reversed(undone), strict=True):
            if not is_undone:
                self._apply_one(edit, names)
            elif isinstance(edit, Insert):  # later edits may refer to its elements
                elements = cast("SequenceObject", self.object_at(edit.path, edit.kind)).elements
                parent, right = _place(elements, edit, names)
                first = elements.insert(names[0], parent, edit.content, right=right)
                elements.delete(first, len(edit.content))

    def _apply_one(self, edit: Edit, names: Sequence[int]) -> None:
        assert not isinstance(edit, Remove), "removals are applied first"
        item = self.object_at(edit.path, edit.kind)
        if not isinstance(edit, (Discard, DeleteElements)):  # these never bring back a removed key
            item.touch(names[0])
        match edit, item:
            case Insert(), SequenceObject(elements=elements):
                parent, right = _place(elements, edit, names)
                elements.insert(names[0], parent, edit.content, right=right)
            case DeleteElements(), SequenceObject(elements=elements):
                self._delete(elements, edit, names)
            case Assign(), Register():
                item.assign(names[0], edit.value, [names[k] for k in edit.over])
            case Increment(), Counter():
                item.increment(names[0], edit.amount)
            case Add(), SetObject():
                item.add(names[0], edit.value)
            case Discard(), SetObject():
                item.discard(names[0], edit.value, [names[k] for k in edit.over])

    def _delete(
        self, elements: ElementSequence, edit: DeleteElements, names: Sequence[int]
    ) -> None:
        for reference, offset, count in edit.ranges:
            if (first := _element(elements, (reference, offset), names)) is not None:
                # A reference by dot is not checked, and must stay within its operation.
                elements.delete(first, min(count, elements.count_of(names[reference]) - offset))


class _Removals:
    """The keys that an operation removes after some edit. It sees the edits from last to first."""

    def __init__(self) -> None:
        self._tree: dict[str, Any] = {}  # nested by the keys of a path; a removed key has its path

    def undo(self, edit: Edit) -> bool:
        """Note a removal. True for a removal, and for an edit that a later removal undoes."""
        is_removal = isinstance(edit, Remove)
        place = self._tree
        for depth, key in enumerate(edit.path, 1):
            inner = place.get(key)
            if isinstance(inner, tuple):
                return True
            if is_removal and depth == len(edit.path):
                place[key] = edit.path
            elif inner is not None:
                place = inner
            elif is_removal:
                place = place.setdefault(key, {})
            else:
                break
        return is_removal

    def outermost(self) -> list[tuple[str, ...]]:
        """The removed paths, except those below another one."""
        nodes: list[Any] = [self._tree]
        for place in nodes:
            if isinstance(place, dict):
                nodes += place.values()
        return [path for path in nodes if isinstance(path, tuple)]


def _place(elements: ElementSequence, edit: Insert, names: Sequence[int]) -> tuple[int, bool]:
    """The parent of an insertion, and True for its right side."""
    if (parent := _element(elements, edit.parent, names)) is not None:
        return parent, edit.right
    after = None if edit.after is None else _element(elements, edit.after, names)
    return elements.anchor(edit.position) if after is None else after, True


def _element(elements: ElementSequence, name: Element, names: Sequence[int]) -> int | None:
    """The number of an element, or None if it was forgotten."""
    reference, offset = name
    if reference == ROOT:
        return ROOT_ELEMENT
    operation = names[reference]
    return elements.element(operation, offset) if offset < elements.count_of(operation) else None


def _check_references(references: Sequence[int], names: Sequence[int]) -> None:
    for reference in references:
        if not 0 <= reference < len(names):
            raise BadEdit(f"reference {reference} does not exist")
