"""Decides which operations of a document a member wants to replace by an image. Sans-IO.

Any operation merges on top of any image, so a frontier never has to wait for an author. Each member
decides from its own measurements what is due, and supports another member's frontier only if it is
about as large. A liar can therefore neither start a compaction, nor hold one up with tiny ones.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from dwcp.crdt import Document, OperationRefused
from dwcp.wire.constants import FRONTIER_HEADS_MAX
from dwcp_runtime.wire.volume import MIB

RETENTION_S: Final = 7 * 86_400
"""The default age at which operations are due."""
WORTH_BYTES: Final = 1_048_576
"""Operations of this size in memory are due at any age: about 750 small ones."""
IDLE_WORTH_BYTES: Final = WORTH_BYTES // 8
"""This size is enough once nobody edits the document: about 100 small operations."""
IDLE_S: Final = 60.0
IDLE_S_PER_MIB: Final = 10.0
"""How long that takes. It grows with the image's size in memory, as the work of compacting does."""
STALLED_ROUNDS: Final = 4
"""After this many rounds without agreement, a member tries half as many operations."""


@dataclass(frozen=True, slots=True)
class Due:
    """What is due: about `wanted` operations, all of them among the graph's first `count`."""

    count: int
    wanted: int


def due(
    document: Document, old: int, durable: int, used: float, rounds: int, idle_s: float = 0.0
) -> Due | None:
    """Find out what is due, or return None if nothing is.

    The graph's first `old` operations have reached their age, and the first `durable` are on disk.
    `used` is the used part of the documents' share. `rounds` have passed without agreement, and
    `idle_s` without a change of the document.
    """
    graph = document.graph
    size_bytes = document.operations_bytes
    # An image costs as much as the content, so a large document collects more edits first.
    is_large = size_bytes >= max(WORTH_BYTES, document.image_bytes // 4)
    is_needed = used >= 7 / 8 or (used >= 1 / 2 and size_bytes >= document.image_bytes / 16)
    is_idle = idle_s >= max(IDLE_S, IDLE_S_PER_MIB * document.image_bytes / MIB)
    is_finished = is_idle and size_bytes >= IDLE_WORTH_BYTES
    # The author of a late operation gets no receipt, and waits for the image.
    is_awaited = graph.coverage.closed and graph.late()
    count = durable if is_large or is_needed or is_finished or is_awaited else min(old, durable)
    operations = count - graph.floor
    # A failed operation is not in the graph, so our image could differ from those of the others.
    if document.failed or not count or operations < 0 or (not operations and graph.is_minimal):
        return None
    # Full members may be unable to take all of each other's operations. The oldest come first.
    halvings = rounds // STALLED_ROUNDS % max(1, operations.bit_length())
    return Due(count, operations >> halvings)


def proposal(document: Document, now: Due) -> tuple[bytes, ...]:
    """The heads of the frontier that this member would choose, in ascending order."""
    graph = document.graph
    heads = [graph.numbers[name] for name in graph.prefix_heads(graph.floor + now.wanted)]
    heads = sorted(number for number in heads if number >= graph.floor)
    if len(heads) > FRONTIER_HEADS_MAX:
        # The oldest, so that all get their turn, and those with the longest histories.
        half = FRONTIER_HEADS_MAX // 2
        heads = [*heads[:half], *sorted(heads[half:], key=graph.order)[-half:]]
    return tuple(sorted(graph.hashes[number] for number in heads))


def is_acceptable(document: Document, now: Due, heads: Collection[bytes]) -> bool:
    """True if all operations up to these heads are due, and at least half as many as ours."""
    try:
        numbers = document.numbers_below(heads)
    except OperationRefused:
        return False
    ours = document.numbers_below(proposal(document, now))
    return max(numbers, default=-1) < now.count and 2 * len(numbers) >= len(ours)


def may_forget(document: Document, heads: Collection[bytes], rounds: int) -> bool:
    """True if this member wants the image at these heads to forget the closed sessions.

    That needs all members. If they don't agree soon, the compaction goes ahead without it.
    """
    graph = document.graph
    is_worth = bool(graph.coverage.closed) and rounds <= STALLED_ROUNDS
    return is_worth and graph.late().issubset(document.numbers_below(heads))
