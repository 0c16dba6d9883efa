"""The wire format of documents: signed operations with their edits, receipts, and sync messages.

A document is a JSON-like CRDT that several clients can edit at once. Its *heads* are the operations
that no other operation follows yet. A *compaction* replaces old operations by a snapshot, the
*image*.

An operation names its predecessors by their hashes. Its meaning therefore depends only on its own
bytes and on the operations before it (Kleppmann 2022, "Making CRDTs Byzantine Fault Tolerant"). The
body is signed and hashed as received, and never encoded again.

An edit refers to earlier operations by small numbers: 0 is the operation itself, and k >= 1 is item
k-1 of `heads + names`. Every operation that an edit refers to is thus a predecessor, and a replica
that has the predecessors has all it needs to validate the operation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Struct

from dwcp.wire.constants import (
    AMOUNT_MAX,
    KEY_MAX,
    MAX_DEPTH,
    MAX_EDITS,
    MAX_HEADS,
    MAX_NAMES,
    MAX_OPERATION_BYTES,
    NAME_MAX,
)
from dwcp.wire.decoders import canonical_decoder_of, decoder_of
from dwcp.wire.signing import ZERO_HASH, Count, Hash, PublicKey, Scope, Signature, digest

MAX_FILTER_BYTES: Final = 32_768
MAX_NEEDED: Final = 1024
DOT_BYTES: Final = 20
STAMP_MAX: Final = 2**48 - 1
ROOT: Final = -1
"""A reference to the position before the first element of a sequence."""

Kind = Literal[
    "lww", "mv", "g-counter", "pn-counter", "g-set", "2p-set", "or-set", "list", "text", "map"
]
"""The types of objects. If a key holds several, the one that is last in this list is shown."""
DocumentName = Annotated[str, Meta(min_length=1, max_length=NAME_MAX)]
Key = Annotated[str, Meta(max_length=KEY_MAX)]
Path = Annotated[tuple[Key, ...], Meta(min_length=1, max_length=MAX_DEPTH)]
"""The keys from the root map down to the object that an edit changes."""
Reference = Annotated[int, Meta(ge=ROOT, le=MAX_HEADS + MAX_NAMES)]
Offset = Annotated[int, Meta(ge=0, le=2**31)]
Element = tuple[Reference, Offset]
"""(operation, offset): the element at `offset` among those that the operation inserted.

(-1, 0) is the root.
"""
Range = tuple[Reference, Offset, Offset]
"""(operation, first offset, number of elements)."""


class Assign(Struct, frozen=True, array_like=True, tag="set"):
    """Write a register.

    `over` names the writes that this one replaces: all that the author had seen.
    """

    path: Path
    kind: Literal["lww", "mv"]
    value: Any
    over: tuple[Reference, ...] = ()


class Increment(Struct, frozen=True, array_like=True, tag="inc"):
    """Add to a counter. A g-counter accepts only positive amounts."""

    path: Path
    kind: Literal["g-counter", "pn-counter"]
    amount: Annotated[int, Meta(ge=-AMOUNT_MAX, le=AMOUNT_MAX)]


class Add(Struct, frozen=True, array_like=True, tag="add"):
    """Add a value to a set."""

    path: Path
    kind: Literal["g-set", "2p-set", "or-set"]
    value: Any


class Discard(Struct, frozen=True, array_like=True, tag="discard"):
    """Remove a value from a set.

    In an or-set, this removes only the additions that `over` names.
    """

    path: Path
    kind: Literal["2p-set", "or-set"]
    value: Any
    over: tuple[Reference, ...] = ()


class Insert(Struct, frozen=True, array_like=True, tag="ins"):
    """Insert a run of elements to the left or right of `parent`, as its children.

    See Weidner and Kleppmann 2023, "The Art of the Fugue", algorithm 1. Each further element is the
    right child of the one before it. `content` is a string for text, and a tuple of values for a
    list.

    Two fields are fallbacks in case a compaction has removed `parent`. For a left child, `after` is
    the visible element before it, and the run goes behind that element. If `after` is gone too, the
    run goes to the index `position`.
    """

    path: Path
    kind: Literal["list", "text"]
    parent: Element
    right: bool
    content: str | tuple[Any, ...]
    position: Offset = 0
    after: Element | None = None


class DeleteElements(Struct, frozen=True, array_like=True, tag="del"):
    """Delete elements of a sequence."""

    path: Path
    kind: Literal["list", "text"]
    ranges: tuple[Range, ...]


class Remove(Struct, frozen=True, array_like=True, tag="remove"):
    """Remove a key from a map, with everything that the author had seen below it."""

    path: Path


class Make(Struct, frozen=True, array_like=True, tag="make"):
    """Create an empty object. An empty `lww` register hides that field of a plain dict."""

    path: Path
    kind: Kind


Edit = Assign | Increment | Add | Discard | Insert | DeleteElements | Remove | Make


class OperationHeader(Struct, frozen=True, array_like=True):
    """The beginning of an operation's body. It can be decoded without building the edits.

    - `epoch` is the cluster's epoch as the author knows it, and never lower than that of a
      predecessor.
    - `previous` refers to the author's own previous operation in this document (0: none).
    - `counter` is 1 in the author's first operation, and then one more than in `previous`.
    - `lamport` is one more than the highest value among the predecessors.
    - `session` and `stamp` form a short id of the operation, called its *dot*. A replica uses dots
      to tell whether its image contains an operation (dwcp.crdt.coverage).
    - `dots` has the dots of the predecessors in `heads + names`.
    """

    document: DocumentName
    epoch: Count
    counter: Annotated[int, Meta(ge=1, le=2**62)]
    lamport: Annotated[int, Meta(ge=1, le=2**62)]
    previous: Annotated[int, Meta(ge=0, le=MAX_HEADS + MAX_NAMES)]
    heads: Annotated[tuple[Hash, ...], Meta(max_length=MAX_HEADS)]
    names: Annotated[tuple[Hash, ...], Meta(max_length=MAX_NAMES)]
    session: Annotated[int, Meta(ge=0, le=STAMP_MAX)]
    stamp: Annotated[int, Meta(ge=0, le=STAMP_MAX)]
    dots: Annotated[bytes, Meta(max_length=DOT_BYTES * (MAX_HEADS + MAX_NAMES))]


class OperationBody(OperationHeader, frozen=True, array_like=True):
    """The part of an operation that its author signs. Without edits, it only merges heads."""

    edits: Annotated[tuple[Edit, ...], Meta(max_length=MAX_EDITS)]


class Operation(Struct, frozen=True, array_like=True, tag="operation"):
    """A signed operation.

    `body` is the MessagePack of an OperationBody, exactly as it was signed.
    """

    author: PublicKey
    body: Annotated[bytes, Meta(max_length=MAX_OPERATION_BYTES)]
    sig: Signature

    def hash(self) -> bytes:
        """The operation's identifier.

        It covers the author and the body, but not the signature: the author could produce a second
        valid signature for the same operation.
        """
        return digest("document-operation", self.author, self.body)


class Receipt(Struct, frozen=True, array_like=True, tag="receipt"):
    """A member's signed statement that it has stored an operation durably.

    A client collects receipts from more members than may be faulty, so one is from an honest
    member.
    """

    document: DocumentName
    operation: Hash
    epoch: Count
    member: Count
    sig: Signature


class BloomFilter(Struct, frozen=True, array_like=True):
    """A Bloom filter over operation hashes. Each operation sets `probes` bits."""

    bits: Annotated[bytes, Meta(max_length=MAX_FILTER_BYTES)]
    probes: Annotated[int, Meta(ge=1, le=16)]
    salt: Count


class Summary(Struct, frozen=True, array_like=True):
    """Which operations of a document a replica has.

    - `state` is a digest of all heads.
    - `filter` covers the operations that the replica has beyond the version `since`.
    - `need` asks for operations by their hashes.
    - `seen` is the `state` of the last summary received from the other side (zeros: none).
    - `retry` means that an answer is overdue, so messages sent since then must be considered lost.
    - `compactions` is the number of the sender's image. It tells a client to look for a newer one.
    """

    state: Hash
    heads: Annotated[tuple[Hash, ...], Meta(max_length=MAX_HEADS)]
    since: Annotated[tuple[Hash, ...], Meta(max_length=MAX_HEADS)]
    filter: BloomFilter
    need: Annotated[tuple[Hash, ...], Meta(max_length=MAX_NEEDED)]
    seen: Hash
    retry: bool
    compactions: Count = 0


class SyncMessage(Struct, frozen=True, array_like=True, tag="sync"):
    """One sync message: operations in an order in which they apply, followed by a summary.

    If the summary is missing, more operations follow in the next message.
    """

    document: DocumentName
    summary: Summary | None = None
    operations: Annotated[tuple[Operation, ...], Meta(max_length=4096)] = ()
    incarnation: Count = 0


def operation_signing_bytes(genesis: bytes, body: bytes, incarnation: int = 0) -> bytes:
    """The bytes that an author signs.

    The signature is valid in every epoch of the cluster, until the document is deleted.
    """
    payload = incarnation.to_bytes(8, "big") + body
    return Scope(genesis, ZERO_HASH).signing_bytes("document-operation", payload)


def receipt_signing_bytes(scope: Scope, receipt: Receipt) -> bytes:
    """The bytes that a member signs for a receipt, valid in its epoch."""
    name = digest("document-name", receipt.document.encode())
    payload = b"".join((name, receipt.operation, receipt.epoch.to_bytes(8, "big")))
    return scope.signing_bytes("document-receipt", payload)


decode_operation_header: Callable[[bytes], OperationHeader] = decoder_of(OperationHeader)
"""Decode a body's header. Raises msgspec.DecodeError, which names the invalid field.

The edits are skipped unchecked, so this does not say that the operation is valid.
"""


decode_operation_body: Callable[[bytes], OperationBody] = canonical_decoder_of(OperationBody)
"""Decode the signed body. Raises msgspec.DecodeError, which names the invalid field.

Malicious input can take minutes to decode. Use dwcp.crdt.meter.decode_metered for unchecked bodies.
"""


decode_operation: Callable[[bytes], Operation] = canonical_decoder_of(Operation)
"""Decode one operation. Raises msgspec.DecodeError, which names the invalid field."""


decode_sync_message: Callable[[bytes], SyncMessage] = decoder_of(SyncMessage)
"""Decode a sync message. Raises msgspec.DecodeError, which names the invalid field."""


def encode_document(message: Operation | OperationBody | SyncMessage | Receipt) -> bytes:
    """Encode any struct of this module as MessagePack."""
    return msgspec.msgpack.encode(message)
