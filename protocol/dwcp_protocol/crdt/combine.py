"""Combines edits that were never sent, so that a long outage doesn't pile up outdated reports.

A write is dropped if a later edit writes the same path. The increments of a counter are added up
in the last edit that has one. Every remaining write keeps its timestamp, so it wins and loses the
same conflicts as before.

Only the newest edits are combined, as far back as they do nothing but write and count. Other kinds
of edits refer to their predecessors in ways that we would have to rewrite.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from typing import NamedTuple

from dwcp_protocol.crdt.document import Document
from dwcp_protocol.messages.constants import AMOUNT_MAX
from dwcp_protocol.messages.documents.operations import (
    Assign,
    Increment,
    Operation,
    OperationBody,
    decode_operation_body,
)
from dwcp_protocol.messages.signing import Signer

_Target = tuple[tuple[str, ...], str]
"""The path and the kind of an object."""


class Combined(NamedTuple):
    """The operations that have left the document, and those that have replaced them."""

    old: list[Operation]
    new: list[Operation]


def combine(
    document: Document, never_sent: Container[bytes], signer: Signer, epoch: int
) -> Combined | None:
    """Combine a document's newest operations. Does nothing unless that at least halves them."""
    run = _newest_run(document, never_sent)
    last_places: dict[_Target, tuple[int, int]] = {}
    sums: Counter[_Target] = Counter()
    for number, (_, body) in enumerate(run):
        for position, edit in enumerate(body.edits):
            assert isinstance(edit, Assign | Increment), "the run has no other edits"
            last_places[edit.path, edit.kind] = number, position
            if isinstance(edit, Increment):
                sums[edit.path, edit.kind] += edit.amount
    positions: dict[int, list[int]] = {}
    for number, position in sorted(last_places.values()):
        positions.setdefault(number, []).append(position)
    has_large_sum = any(abs(amount) > AMOUNT_MAX for amount in sums.values())
    if not run or 2 * len(positions) > len(run) or has_large_sum:
        return None
    old = [operation for operation, _ in run]
    document.take_back(old)
    count_before = len(document.graph)
    for number, kept in positions.items():
        _, body = run[number]
        with document.edit(signer, epoch, body.stamp) as transaction:
            for edit in map(body.edits.__getitem__, kept):
                if isinstance(edit, Assign):
                    transaction.set(edit.path, edit.value, edit.kind)
                elif isinstance(edit, Increment):
                    transaction.increment(edit.path, sums[edit.path, edit.kind], edit.kind)
    return Combined(old, list(document.operations(range(count_before, len(document.graph)))))


def _newest_run(
    document: Document, never_sent: Container[bytes]
) -> list[tuple[Operation, OperationBody]]:
    run = []
    for operation in reversed(list(document.operations())):
        if operation.hash() not in never_sent:
            break
        body = decode_operation_body(operation.body)
        if not all(isinstance(edit, Assign | Increment) for edit in body.edits):
            break
        run.append((operation, body))
    return run[::-1]
