"""Images: a document's state without the operations that led to it.

An image replaces the operations up to a frontier. It is made from the last image, whose operations
are *old*, and the *recent* ones after that. For recent operations it keeps all that a concurrent
edit can need: deleted elements, replaced values, and who contributed what. For old ones it keeps
only what is still visible. Its size therefore depends on the content, and not on the history.

Operations are numbers in the image's own table, which has a row only for those that are needed.
A row keeps its hash only if something still names the operation by it: the heads, each author's
next operation, and the values in a conflict. The members' agreement on the digest replaces all
other hashes, and all signatures.
"""

from __future__ import annotations

from collections import Counter as Tally
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from dwcp.crdt.columns import Column
from dwcp.crdt.coverage import Coverage, author_of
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
from dwcp.wire.constants import CONTRIBUTION_MAX, MAX_DEPTH, MAX_HEADS
from dwcp.wire.decoders import canonical_decoder_of
from dwcp.wire.documents.frontiers import compress_image, decompress_image
from dwcp.wire.documents.operations import Add, Discard, Edit, Insert, Kind
from dwcp.wire.signing import Count

_ROW_BYTES: Final = 160
_ENTRY_BYTES: Final = 400
_OBJECT_BYTES: Final = 800
_ELEMENT_BYTES: Final = 12
_NUMBER_BYTES: Final = 8
"""About what these take in memory: a row of the table, its hash or a member of a set, an object, an
element of a sequence, and a number in a column."""
_SESSION_BYTES: Final = 64
MEMORY_BYTES_MAX: Final = 2**30
"""An image that would take more is not decoded. That is four times the share of all documents."""


class ObjectImage(Struct, frozen=True, array_like=True):
    """One object: the operations that changed it, and its content, which depends on its kind.

    `writes` are a register's (operation, value, what it replaced, whether it still counts).
    """

    kind: Kind
    touched: Column = Column()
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


_decode: Callable[[bytes], Image] = canonical_decoder_of(Image)


def encode_image(
    graph: Graph, state: DocumentState, retired: Container[bytes] = (), *, forgets: bool = False
) -> bytes:
    """Encode the document's current state as the next image. See `Coverage.extended`."""
    dots = map(graph.dot, range(graph.floor, len(graph)))
    coverage = graph.coverage.extended(dots, retired, forgets=forgets)
    pruner = _Pruner(graph, coverage)
    root = pruner.image(state.root)
    heads = sorted(graph.heads)[-MAX_HEADS:]
    hashed = {*heads, *graph.latest_of_all(), *pruner.writers}
    rows = sorted(hashed | _operations(root))
    numbers = {number: at for at, number in enumerate(rows)}
    table = graph.table(rows, hashed, coverage)
    image = Image(tuple(numbers[head] for head in heads), table, _renumbered(root, numbers))
    return compress_image(msgspec.msgpack.encode(image))


def decode_image(data: bytes) -> tuple[Graph, DocumentState, int]:
    """Decode an agreed image, and estimate its bytes in memory. Raises msgspec.DecodeError."""
    try:
        return _load(decompress_image(data))
    except (ValueError, IndexError, OverflowError, RecursionError) as error:
        raise msgspec.DecodeError(f"the image is not valid: {error}") from None


def _load(encoded: bytes) -> tuple[Graph, DocumentState, int]:
    image = _decode(encoded)
    size_bytes = 2 * len(encoded) + _size_bytes(image.root, MAX_DEPTH)
    size_bytes += _ROW_BYTES * len(image.table.stamp) + _ENTRY_BYTES * len(image.table.hashes)
    if size_bytes > MEMORY_BYTES_MAX:
        raise ValueError(f"it would take more than {MEMORY_BYTES_MAX} bytes of memory")
    graph = Graph.of(image.table, image.frontier)
    state = DocumentState(Orders(graph.order, graph.rank), graph.floor)
    _fill(state.root, image.root)
    return graph, state, size_bytes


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
            size_bytes += _ENTRY_BYTES
    return size_bytes + _OBJECT_BYTES * max(0, len(objects) - 1)


def bytes_by_payer(data: bytes, payer_of: Callable[[bytes], str]) -> Tally[str]:
    """About how much of an agreed image's memory each group of authors has caused.

    Each pays in full for what several have touched, so none can add to the sum of another.
    """
    image = _decode(decompress_image(data))
    table = image.table
    sums = Tally[str]()
    payers = [payer_of(author) for author in table.authors]
    rows = [payers[author] for author in table.author.numbers()]
    for payer in rows:
        sums[payer] += _ROW_BYTES
    for row in table.hashed.numbers():
        sums[rows[row]] += _ENTRY_BYTES
    by_dot = dict(zip(map(author_of, table.authors), payers, strict=True))
    for session in table.coverage.sessions:
        sums[by_dot[author_of(session)]] += _SESSION_BYTES
    _charge_content(image.root, rows, sums)
    return sums


def _charge_content(image: ObjectImage, rows: Sequence[str], sums: Tally[str]) -> set[str]:
    """Add what an object contains to `sums`, by the payers of `rows`. Returns who has paid."""
    own = Tally[str]()
    for row in (*image.touched.numbers(), *(row for row, _ in image.amounts)):
        own[rows[row]] += _NUMBER_BYTES
    for row, value, over, _ in image.writes:
        own[rows[row]] += _value_bytes(value) + 2 * len(over)
    for value, added, removed in image.members:
        for payer, count in Tally(rows[row] for row in (*added, *removed)).items():
            own[payer] += _ENTRY_BYTES + _value_bytes(value) + _NUMBER_BYTES * count
    for row, count, content in image.sequence.pieces() if image.sequence else ():
        # Nothing for the piece itself: other authors decide into how many an insertion is cut.
        is_text = isinstance(content, str)
        size_bytes = 2 * len(str(content).encode()) if is_text else sum(map(_value_bytes, content))
        own[rows[row]] += _ELEMENT_BYTES * count + size_bytes
    for key, kinds in image.children:
        for child in kinds:
            for payer in _charge_content(child, rows, sums):
                own[payer] += _OBJECT_BYTES + _value_bytes(key)
    sums.update(own)
    return set(own)


def _value_bytes(value: object) -> int:
    return 2 * len(msgspec.msgpack.encode(value))


class _Pruner:
    """Makes the images of objects, without what only old operations needed."""

    def __init__(self, graph: Graph, coverage: Coverage) -> None:
        self._graph = graph
        self._coverage = coverage
        self.writers: set[int] = set()
        """The operations whose writes count. Any of them can become part of a conflict."""

    def image(self, item: Object) -> ObjectImage:
        merged = self._merged(item.touched)
        touched = Column.of(merged)
        match item:
            case Register():
                self.writers.update(item.writes)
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
                owners = set(sequence.owner.numbers()).intersection(item.touched)
                touched = Column.of(sorted(owners.union(merged)))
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
        return tuple(image for image in images if image != ObjectImage(image.kind))

    def _group(self, number: int) -> bytes | int:
        """Old operations of one session count as one: who saw the newest has seen them all."""
        is_old = number < self._graph.floor
        return self._coverage.group(self._graph.dot(number)) if is_old else number

    def _merged(self, numbers: Iterable[int]) -> tuple[int, ...]:
        """The newest operation of each group."""
        return tuple(sorted({self._group(number): number for number in sorted(numbers)}.values()))

    def _amounts(self, counter: Counter) -> Iterator[tuple[int, int]]:
        sums: dict[bytes | int, tuple[int, int]] = {}
        for number, amount in sorted(counter.contributions()):
            group = self._group(number)
            sums[group] = number, amount + sums.get(group, (0, 0))[1]
        for number, total in sums.values():
            whole, rest = divmod(abs(total), CONTRIBUTION_MAX)
            for part in (*[CONTRIBUTION_MAX] * whole, rest):
                yield number, part if total > 0 else -part

    def _writes(self, register: Register) -> tuple[tuple[int, Any, tuple[int, ...], bool], ...]:
        """The writes that count, and those that can be the base of a conflict."""
        history = register.history
        floor = self._graph.floor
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
    numbers = {*image.touched.numbers(), *dict(image.amounts), *(one[0] for one in image.writes)}
    for _, added, removed in image.members:
        numbers.update(added, removed)
    if image.sequence is not None:
        numbers.update(image.sequence.owner.numbers())
    return numbers.union(*(_operations(child) for _, kinds in image.children for child in kinds))


def _renumbered(image: ObjectImage, numbers: dict[int, int]) -> ObjectImage:
    def new(old: Iterable[int]) -> tuple[int, ...]:
        return tuple(numbers[number] for number in old)

    def column(old: Column) -> Column:
        return Column.of(new(old.numbers()))

    sequence = image.sequence
    return ObjectImage(
        image.kind,
        column(image.touched),
        tuple((numbers[number], amount) for number, amount in image.amounts),
        tuple((numbers[n], value, new(over), counts) for n, value, over, counts in image.writes),
        tuple((value, new(added), new(removed)) for value, added, removed in image.members),
        None if sequence is None else replace(sequence, owner=column(sequence.owner)),
        tuple(
            (key, tuple(_renumbered(child, numbers) for child in kinds))
            for key, kinds in image.children
        ),
    )


def _size_bytes(image: ObjectImage, depth: int) -> int:
    """About what an object takes in memory besides its values. Raises ValueError if too deep."""
    if depth < 0:
        raise ValueError("its maps are nested too deeply")
    size_bytes = _OBJECT_BYTES + _ENTRY_BYTES * len(image.members)
    size_bytes += _NUMBER_BYTES * len(image.touched)
    if (sequence := image.sequence) is not None:
        size_bytes += _ELEMENT_BYTES * sum(sequence.lengths)
        size_bytes += 2 * _NUMBER_BYTES * len(sequence.owner)
    children = (child for _, kinds in image.children for child in kinds)
    return size_bytes + sum(_size_bytes(child, depth - 1) for child in children)


def _fill(item: Object, image: ObjectImage) -> None:
    """Load an object."""
    item.touched = image.touched.numbers()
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
        case SequenceObject() if image.sequence is not None:
            item.restore(image.sequence)
        case MapObject():
            for key, kinds in image.children:
                for child in kinds:
                    _fill(item.child(key, child.kind), child)
