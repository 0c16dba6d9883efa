"""Signs an author's unconfirmed edits again: for their document's incarnation, or after a restore.

No member accepts the earlier signatures, so no edit counts twice. The edits stay the same. A
predecessor that the backup lacks counts as forgotten, so they merge like any late edit.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from dwcp.crdt.coverage import NO_DOT, dot_of, dots_in
from dwcp.crdt.document import Document
from dwcp.wire.documents.operations import Operation, decode_operation_body
from dwcp.wire.signing import ZERO_HASH, Signer


def resign(
    document: Document,
    operations: Iterable[Operation],
    signer: Signer,
    epoch: int | None,
    session: int = -1,
) -> list[Operation]:
    """Apply the signer's operations as new ones, in order. Returns those that could be applied.

    Those of the running `session` get stamps above the image's, so that a wrong clock loses none.
    Others keep their dots: they come from a file, and a copy of it may have sent them already.
    """
    renamed: dict[bytes, tuple[bytes, bytes]] = {}
    applied = []
    for operation in operations:
        body = decode_operation_body(operation.body)
        graph = document.graph
        names = [*body.heads, *body.names]
        dots = dots_in(body)
        last = graph.last_stamp(dot_of(signer.public_key, body)) if body.session == session else -1
        for at, name in enumerate(names):
            if name in renamed:
                names[at], dots[at] = renamed[name]
            elif name not in graph and not graph.coverage.covers(dots[at]):
                names[at], dots[at] = ZERO_HASH, NO_DOT
        known = (graph.links(graph.numbers[name]) for name in names if name in graph)
        body = msgspec.structs.replace(
            body,
            epoch=body.epoch if epoch is None else epoch,
            stamp=max(body.stamp, last + 1),
            lamport=1 + max((links.lamport for links in known), default=0),
            heads=tuple(names[: len(body.heads)]),
            names=tuple(names[len(body.heads) :]),
            dots=b"".join(dots),
        )
        new = document.sign(body, signer)
        if document.receive(new).outcome == "applied":
            renamed[operation.hash()] = new.hash(), dot_of(new.author, body)
            applied.append(new)
    return applied
