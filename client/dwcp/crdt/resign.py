"""Signs a client's unconfirmed operations (edits of a document) again.

A signature is valid for one cluster, and for one *incarnation*: the number that the cluster gives a
document when it is created. So a client must sign again in two cases. It has edited before it knew
the incarnation, or the cluster was restored from a backup. No member accepts the earlier
signatures, so no edit counts twice.

The content of the edits stays the same. But each operation names its predecessors by hash and by
*dot* (author, session and time stamp), and these names must be updated.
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
    """Sign and apply the operations as new ones, in order. Returns those that could be applied.

    If `epoch` is None, each operation keeps its epoch. `session` identifies this run of the
    program. Its operations get stamps above those in the document, so that a slow clock cannot make
    them look like old ones. Operations of earlier runs keep their stamps. They come from a file,
    and a client with a copy of that file may have sent them already.
    """
    renamed: dict[bytes, tuple[bytes, bytes]] = {}  # the new hash and dot, by the old hash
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
                # The backup lacked this predecessor. Mark it as forgotten, so nobody waits for it.
                names[at] = ZERO_HASH
                dots[at] = NO_DOT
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
