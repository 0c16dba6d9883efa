"""Makes an unconfirmed edit replace what its author had seen, after a restore from a backup.

A write names only the writes that it replaces directly. Suppose that an author writes A, then B,
and then C. C names B. If the backup has only A, then C replaces nothing in the restored document,
and A may win the conflict. Removals have the same problem.

The author's old copy still has the history. We use it to find the restored content that the author
had seen, and add that content to what the edit replaces. All other content stays.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from msgspec.structs import replace

from dwcp.crdt.coverage import dots_in, session_of, stamp_of
from dwcp.crdt.document import Document
from dwcp.crdt.objects import Register, SetObject
from dwcp.wire.documents.operations import Assign, Discard, Edit, OperationBody, Remove


class RestoredEdits:
    """Adapts the operations of an `old` copy, in the order in which their author made them.

    `restored` must contain only the cluster's image, and the operations that were adapted so far.
    """

    def __init__(self, old: Document, restored: Document) -> None:
        self._old = old
        self._restored = restored
        self._previous: tuple[int, ...] = ()
        self._seen_stamps: dict[bytes, int] = {}
        """For each session, the newest stamp in the past of the current operation."""

    def adapt(self, old_hash: bytes, body: OperationBody) -> OperationBody:
        """Return the body with references to the restored content that it must replace."""
        self._advance_to(old_hash)
        graph = self._restored.graph
        names = list(body.names)
        dots = dots_in(body)
        references = {dot: position for position, dot in enumerate(dots, 1)}

        def refer_to(number: int) -> int:
            dot = graph.dot(number)
            if dot not in references:
                names.append(graph.hashes[number])
                dots.append(dot)
                references[dot] = len(dots)
            return references[dot]

        # A lost operation may have been the only link to the author's previous unconfirmed one.
        if len(graph) > graph.floor:
            refer_to(len(graph) - 1)
        edits: list[Edit] = []
        for edit in body.edits:
            edits += self._adapt_edit(edit, refer_to)
        return replace(body, names=tuple(names), dots=b"".join(dots), edits=tuple(edits))

    def _advance_to(self, old_hash: bytes) -> None:
        graph = self._old.graph
        current = (graph.numbers[old_hash],)
        for dot in map(graph.dot, graph.beyond(self._previous, current)):
            session = session_of(dot)
            self._seen_stamps[session] = max(stamp_of(dot), self._seen_stamps.get(session, -1))
        self._previous = current

    def _adapt_edit(self, edit: Edit, refer_to: Callable[[int], int]) -> Iterator[Edit]:
        if isinstance(edit, Assign) and self._has_other_type(edit):
            yield from self._adapt_edit(Remove(edit.path), refer_to)
        if isinstance(edit, Assign | Discard):
            over = {*edit.over, *map(refer_to, self._seen_targets(edit))}
            edit = replace(edit, over=tuple(sorted(over)))
        elif isinstance(edit, Remove):
            # As in `Transaction`, a removal names the newest change of each session.
            graph = self._restored.graph
            seen = sorted(self._seen_targets(edit), key=graph.dot)
            newest_by_session = {session_of(graph.dot(number)): number for number in seen}
            for number in newest_by_session.values():
                refer_to(number)
        yield edit

    def _has_other_type(self, edit: Assign) -> bool:
        """True if the backup has brought back an object that would hide or change the value."""
        *_, (objects, _) = self._restored.state.root.along(edit.path)
        return any(layer.present and layer.kind != edit.kind for layer in objects)

    def _seen_targets(self, edit: Assign | Discard | Remove) -> Iterator[int]:
        """The edit's targets in the restored document that its author had seen."""
        graph = self._restored.graph
        old_graph = self._old.graph
        surviving = set(map(old_graph.dot, _targets(self._old, edit)))
        for number in _targets(self._restored, edit):
            dot = graph.dot(number)
            is_own = number >= graph.floor
            is_in_past = stamp_of(dot) <= self._seen_stamps.get(session_of(dot), -1)
            # The old image has no history, and may have arrived after the edit was made. So its
            # content counts as seen only if the old copy no longer shows it.
            was_replaced = old_graph.coverage.covers(dot) and dot not in surviving
            if is_own or is_in_past or was_replaced:
                yield number


def _targets(document: Document, edit: Assign | Discard | Remove) -> list[int]:
    """The operations whose content the edit would replace, if it were made in this copy now."""
    if isinstance(edit, Remove):
        *_, (objects, _) = document.state.root.along(edit.path)
        return [number for layer in objects for number in layer.contributors()]
    target = document.state.find(edit.path, edit.kind)
    if isinstance(target, Register):
        return list(target.writes)
    if isinstance(target, SetObject) and edit.kind == "or-set":
        return target.additions(edit.value)
    return []
