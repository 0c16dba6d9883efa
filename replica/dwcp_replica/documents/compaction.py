"""Decides when a member wants to compact a document, and how far. This module does no I/O.

Compaction replaces old operations (signed edits) by a snapshot, the *image*. The newest replaced
operations are the *frontier*. Members vote on it in rounds (see `frontier_voter`). Any operation
merges on top of any image, so compaction never has to wait for an author who is offline.

Each member decides from its own measurements which operations are *due* for compaction. It supports
another member's frontier only if that is about as large as its own. A liar can therefore neither
start a compaction, nor delay one by proposing tiny frontiers.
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
"""A document's operations are due at any age once they take this much memory (about 750 edits)."""
IDLE_WORTH_BYTES: Final = WORTH_BYTES // 8
"""This size is enough once nobody edits the document: about 100 small operations."""
IDLE_S: Final = 60.0
IDLE_S_PER_MIB: Final = 10.0
"""A document is idle after IDLE_S without edits. A large one waits longer, as it costs more."""
STALLED_ROUNDS: Final = 4
"""After this many rounds without agreement, a member tries half as many operations."""


@dataclass(frozen=True, slots=True)
class Due:
    """The document's first `count` operations are due. The member proposes `wanted` of them."""

    count: int
    wanted: int


def due(
    document: Document, old: int, durable: int, used: float, rounds: int, idle_s: float = 0.0
) -> Due | None:
    """Find out what is due, or return None if nothing is.

    - `old`: how many of the document's first operations have reached the retention age.
    - `durable`: how many of its first operations are on disk.
    - `used`: the used fraction of the memory that documents may take.
    - `rounds`: how many rounds of voting have passed without agreement.
    - `idle_s`: the time since the document last changed.
    """
    graph = document.graph
    size_bytes = document.operations_bytes
    # Making an image takes work in proportion to the content, so a large document waits longer.
    is_large = size_bytes >= max(WORTH_BYTES, document.image_bytes // 4)
    is_needed = used >= 7 / 8 or (used >= 1 / 2 and size_bytes >= document.image_bytes / 16)
    is_idle = idle_s >= max(IDLE_S, IDLE_S_PER_MIB * document.image_bytes / MIB)
    is_finished = is_idle and size_bytes >= IDLE_WORTH_BYTES
    # Members cannot confirm very old ("late") operations. Their authors wait for the next image.
    is_awaited = bool(graph.coverage.closed and graph.late())
    is_urgent = is_large or is_needed or is_finished or is_awaited
    count = durable if is_urgent else min(old, durable)
    operations = count - graph.floor  # those below the floor are in the image already
    # A failed operation is not in the graph, so our image could differ from those of the others.
    if document.failed:
        return None
    frees_nothing = operations == 0 and graph.is_minimal
    if count == 0 or operations < 0 or frees_nothing:
        return None
    # Full members may be unable to take each other's newest operations. If they don't agree, try
    # the older half, then a quarter, and so on. Finally start again with all operations.
    halvings = rounds // STALLED_ROUNDS % max(1, operations.bit_length())
    return Due(count, operations >> halvings)


def proposal(document: Document, due_now: Due) -> tuple[bytes, ...]:
    """The heads of the frontier that this member would choose, in ascending order."""
    graph = document.graph
    heads = [graph.numbers[name] for name in graph.prefix_heads(graph.floor + due_now.wanted)]
    heads = sorted(number for number in heads if number >= graph.floor)
    if len(heads) > FRONTIER_HEADS_MAX:
        # Take the oldest heads, so that each gets its turn, and those with the longest histories.
        half = FRONTIER_HEADS_MAX // 2
        heads = [*heads[:half], *sorted(heads[half:], key=graph.order)[-half:]]
    return tuple(sorted(graph.hashes[number] for number in heads))


def is_acceptable(document: Document, due_now: Due, heads: Collection[bytes]) -> bool:
    """True if all operations up to these heads are due, and are at least half of our proposal."""
    try:
        numbers = document.numbers_below(heads)
    except OperationRefused:
        return False
    ours = document.numbers_below(proposal(document, due_now))
    return max(numbers, default=-1) < due_now.count and 2 * len(numbers) >= len(ours)


def may_forget(document: Document, heads: Collection[bytes], rounds: int) -> bool:
    """True if this member wants the next image to forget clients' oldest sessions (their runs).

    See dwcp.crdt.coverage. Forgetting needs the votes of all members. If they don't agree soon, the
    compaction goes ahead and keeps the sessions.
    """
    graph = document.graph
    is_worth = bool(graph.coverage.closed) and rounds <= STALLED_ROUNDS
    return is_worth and graph.late().issubset(document.numbers_below(heads))
