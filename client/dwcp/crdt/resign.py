"""Signs an author's unconfirmed edits again, for a cluster that was restored from a backup.

Signatures are valid in one cluster only. The new operations have the same edits and dots. A
predecessor that the backup lacks counts as forgotten, so they merge like any late edit.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from dwcp.crdt.coverage import NO_DOT, dots_in
from dwcp.crdt.document import Document
from dwcp.wire.documents.operations import Operation, decode_operation_body, operation_signing_bytes
from dwcp.wire.signing import ZERO_HASH, Signer


def resign(
    document: Document, operations: Iterable[Operation], signer: Signer, epoch: int
) -> list[Operation]:
    """Apply the signer's operations as new ones, in order. Returns those that could be applied."""
    renamed: dict[bytes, bytes] = {}
    applied = []
    for operation in operations:
        body, graph = decode_operation_body(operation.body), document.graph
        names = [renamed.get(name, name) for name in (*body.heads, *body.names)]
        dots = dots_in(body)
        for at, name in enumerate(names):
            if name not in graph and not graph.coverage.covers(dots[at]):
                names[at], dots[at] = ZERO_HASH, NO_DOT
        known = (graph.links(graph.numbers[name]) for name in names if name in graph)
        body = msgspec.structs.replace(
            body,
            epoch=epoch,
            lamport=1 + max((links.lamport for links in known), default=0),
            heads=tuple(names[: len(body.heads)]),
            names=tuple(names[len(body.heads) :]),
            dots=b"".join(dots),
        )
        data = msgspec.msgpack.encode(body)
        sig = signer.sign(operation_signing_bytes(document.genesis, data))
        new = Operation(signer.public_key, data, sig)
        if document.receive(new).outcome == "applied":
            renamed[operation.hash()] = new.hash()
            applied.append(new)
    return applied
