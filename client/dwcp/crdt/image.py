"""Images: a document's state without the operations that led to it.

An image replaces the operations up to a frontier. It is made from the last image, whose operations
are *old*, and the *recent* ones after that. For recent operations it keeps all that a concurrent
edit can need: deleted elements, replaced values, and who contributed what. For old ones it keeps
only what is still visible. Its size therefore depends on the content, and not on the history.

Operations are numbers in the image's own table, which has a row only for those that are needed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from dwcp.crdt.coverage import Coverage
from dwcp.crdt.document_state import DocumentState
from dwcp.crdt.graph import Graph, Table
from dwcp.crdt.objects import (
    Counter,
    MapObject,
    Object,
    Orders,
    Register,
    SequenceObject,
    SetObject,
)
from dwcp.crdt.sequence import SequenceImage
from dwcp.wire.decoders import decoder_of
from dwcp.wire.documents.operations import MAX_HEADS, Add, Discard, Edit, Insert, Kind
from dwcp.wire.signing import Count

_SUM_MAX: Final = 2**62
"""A counter's contribution has 64 bits. A larger sum takes several."""
_ROW_BYTES: Final = 400
_OBJECT_BYTES: Final = 800
_ELEMENT_BYTES: Final = 12
"""About what a row of the table, an object, and an element of a sequence take in memory."""


class ObjectImage(Struct, frozen=True, array_like=True):
    """One object: the operations that changed it, and its content, which depends on its kind.

    `writes` are a register's (operation, value, what it replaced, whether it still counts).
    """

    kind: Kind
    touched: tuple[Count, ...]
    amounts: tuple[tuple[Count, int], ...] = ()
    writes: tuple[tuple[Count, Any, tuple[Count, ...], bool], ...] = ()
    members: tuple[tuple[Any, tuple[Count, ...], tuple[Count, ...]], ...] = ()
    sequence: SequenceImage | None = None
    children: tuple[tuple[str, tuple[ObjectImage, ...]], ...] = ()


class Image(Struct, frozen=True, array_like=True):
    """The state at a frontier: its heads by number, the table of operations, and the root map."""

    frontier: tuple[Count, ...]
    table: Table
    root: ObjectImage


_decode: Callable[[bytes], Image] = decoder_of(Image)


def encode_image(graph: Graph, state: DocumentState) -> bytes:
    """Encode the document's current state as the next image."""
    coverage = graph.coverage.extended(graph.dots[graph.floor :])
    root = _Pruner(graph, coverage).image(state.root)
    heads = sorted(graph.heads)[-MAX_HEADS:]
    rows = sorted({*heads, *graph.latest_of_all(), *_operations(root)})
    numbers = {number: at for at, number in enumerate(rows)}
    table = graph.table(rows, coverage)
    image = Image(tuple(numbers[head] for head in heads), table, _renumbered(root, numbers))
    return msgspec.msgpack.encode(image)


def decode_image(data: bytes) -> tuple[Graph, DocumentState, int]:
    """Decode an image, and estimate its bytes in memory. Raises msgspec.DecodeError."""
    image = _decode(data)
    graph = Graph.of(image.table, image.frontier)
    state = DocumentState(Orders(graph.order, graph.rank), graph.floor)
    return graph, state, 2 * len(data) + _ROW_BYTES * len(graph) + _fill(state.root, image.root)


def content_bytes(edits: Iterable[Edit]) -> int:
    """At least what these edits add to the estimate of an image, besides values and one object.

    If an image could be much larger than its operations, each one would be due later than the last.
    """
    objects: set[object] = set()
    size_bytes = 0
    for edit in edits:
        if (key := (edit.path, getattr(edit, "kind", "map"))) not in objects:
            objects.update((key, *((edit.path[:end], "map") for end in range(1, len(edit.path)))))
        if isinstance(edit, Insert):
            size_bytes += _ELEMENT_BYTES * len(edit.content)
        elif isinstance(edit, Add | Discard):
            size_bytes += _ROW_BYTES
    return size_bytes + _OBJECT_BYTES * max(0, len(objects) - 1)


class _Pruner:
    """Makes the images of objects, without what only old operations needed."""

    def __init__(self, graph: Graph, coverage: Coverage) -> None:
        self._graph, self._coverage = graph, coverage

    def image(self, item: Object) -> ObjectImage:
        touched = self._merged(item.touched)
        match item:
            case Register():
                return ObjectImage(item.kind, touched, writes=self._writes(item))
            case Counter():
                return ObjectImage(item.kind, touched, amounts=tuple(self._amounts(item)))
            case SetObject():
                members = tuple(
                    (value, self._merged(added), self._merged(removed))
                    for value, added, removed in item.contributions()
                )
                return ObjectImage(item.kind, touched, members=members)
            case SequenceObject():
                sequence = item.elements.image(self._graph.floor)
                owners = set(sequence.owner).intersection(item.touched)
                touched = tuple(sorted(owners.union(touched)))
                return ObjectImage(
                    item.kind, touched, sequence=sequence if sequence.owner else None
                )
            case MapObject():
                children = (
                    (key, self._used(kinds.values())) for key, kinds in item.children.items()
                )
                return ObjectImage(item.kind, touched, children=tuple(c for c in children if c[1]))
            case _:
                raise AssertionError(f"no image of {type(item).__name__}")

    def _used(self, items: Iterable[Object]) -> tuple[ObjectImage, ...]:
        images = (self.image(item) for item in items)
        return tuple(image for image in images if image != ObjectImage(image.kind, ()))

    def _group(self, number: int) -> bytes | int:
        """Old operations of one session count as one: who saw the newest has seen them all."""
        is_old = number < self._graph.floor
        return self._coverage.group(self._graph.dots[number]) if is_old else number

    def _merged(self, numbers: Iterable[int]) -> tuple[int, ...]:
        """The newest operation of each group."""
        return tuple(sorted({self._group(number): number for number in sorted(numbers)}.values()))

    def _amounts(self, counter: Counter) -> Iterator[tuple[int, int]]:
        sums: dict[bytes | int, tuple[int, int]] = {}
        for number, amount in sorted(counter.contributions()):
            group = self._group(number)
            sums[group] = number, amount + sums.get(group, (0, 0))[1]
        for number, total in sums.values():
            whole, rest = divmod(abs(total), _SUM_MAX)
            for part in (*[_SUM_MAX] * whole, rest):
                yield number, part if total > 0 else -part

    def _writes(self, register: Register) -> tuple[tuple[int, Any, tuple[int, ...], bool], ...]:
        """The writes that count, and those that can be the base of a conflict."""
        history, floor = register.history, self._graph.floor
        base = register.base()
        bases = set() if base is None else {base}
        kept = {*register.writes, *bases}
        for number, (_, over) in history.items():
            if number >= floor:
                kept.update(over & history.keys(), (number,))
        writes = []
        for number in sorted(kept):
            value, over = history[number]
            counts = number in register.writes
            replaced = (over & kept) | (bases if counts else set())
            writes.append((number, value, tuple(sorted(replaced)), counts))
        return tuple(writes)


def _operations(image: ObjectImage) -> set[int]:
    """The operations that an object's image refers to."""
    numbers = {*image.touched, *dict(image.amounts), *(write[0] for write in image.writes)}
    for _, added, removed in image.members:
        numbers.update(added, removed)
    if image.sequence is not None:
        numbers.update(image.sequence.owner)
    return numbers.union(*(_operations(child) for _, kinds in image.children for child in kinds))


def _renumbered(image: ObjectImage, numbers: dict[int, int]) -> ObjectImage:
    def new(old: Iterable[int]) -> tuple[int, ...]:
        return tuple(numbers[number] for number in old)

    sequence = image.sequence
    return ObjectImage(
        image.kind,
        new(image.touched),
        tuple((numbers[number], amount) for number, amount in image.amounts),
        tuple((numbers[n], value, new(over), counts) for n, value, over, counts in image.writes),
        tuple((value, new(added), new(removed)) for value, added, removed in image.members),
        None if sequence is None else replace(sequence, owner=new(sequence.owner)),
        tuple(
            (key, tuple(_renumbered(child, numbers) for child in kinds))
            for key, kinds in image.children
        ),
    )


def _fill(item: Object, image: ObjectImage) -> int:
    """Load an object. Returns about how many bytes it takes besides its values."""
    item.touched.extend(image.touched)
    size_bytes = _OBJECT_BYTES
    match item:
        case Register():
            for operation, value, over, counts in image.writes:
                item.history[operation] = value, set(over)
                if counts:
                    item.writes[operation] = value
        case Counter():
            for operation, amount in image.amounts:
                item.increment(operation, amount)
        case SetObject():
            for value, added, removed in image.members:
                item.restore(value, added, removed)
            size_bytes += _ROW_BYTES * len(image.members)
        case SequenceObject() if image.sequence is not None:
            item.elements.load(image.sequence)
            size_bytes += _ELEMENT_BYTES * item.elements.elements
        case MapObject():
            for key, kinds in image.children:
                size_bytes += sum(_fill(item.child(key, child.kind), child) for child in kinds)
    return size_bytes
