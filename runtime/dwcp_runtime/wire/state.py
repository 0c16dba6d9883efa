"""Messages that transfer the state at a stable checkpoint to a replica that lacks it.

The state's digest is the root of a Merkle tree, so the receiver can verify each part by itself. The
root has the hashes of pages, a page has ranges of keys, and a range's listing has the hashes of its
records.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from dwcp.wire.chain import Certificate, Index
from dwcp.wire.signing import Count, Hash

KNOWN_BYTES_MAX: Final = 16 * 1024
"""The size of a listing with 512 records, which is the most that a checkpoint's range has."""


class FetchCheckpoint(Struct, frozen=True, array_like=True, tag="fetch-checkpoint"):
    """Ask for the newest stable checkpoint. Sent by a replica that has no usable state."""

    epoch: Count


class StableCheckpoint(Struct, frozen=True, array_like=True, tag="stable-checkpoint"):
    """The newest stable checkpoint, for a replica that needs entries which have been deleted.

    `body` is the body of the checkpoint's entry and shows the agreed time there. The certificate's
    header contains its digest.
    """

    certificate: Certificate
    body: bytes


class StateRange(Struct, frozen=True, array_like=True, gc=False):
    """The records with keys in [low, high). None means no upper limit.

    `listing` is the hash of the records' sorted hashes.
    """

    low: bytes
    high: bytes | None
    count: Count
    size_bytes: Count
    listing: Hash


class WantedRange(Struct, frozen=True, array_like=True):
    """A range by its number. `known` has the hashes of records that need not be sent."""

    number: Count
    known: Annotated[bytes, Meta(max_length=KNOWN_BYTES_MAX)]


class FetchState(Struct, frozen=True, array_like=True, tag="fetch-state"):
    """Ask for parts of the state at a checkpoint: the root, pages by number, and ranges."""

    index: Index
    state: Hash
    root: bool
    pages: Annotated[tuple[Count, ...], Meta(max_length=128)] = ()
    ranges: Annotated[tuple[WantedRange, ...], Meta(max_length=128)] = ()


class StatePage(Struct, frozen=True, array_like=True):
    """Consecutive ranges, which share a hash in the root."""

    number: Count
    ranges: Annotated[tuple[StateRange, ...], Meta(max_length=32)]


class RangeRecords(Struct, frozen=True, array_like=True):
    """A range's listing, and in its order the keys and values that the receiver does not know."""

    number: Count
    listing: Annotated[bytes, Meta(max_length=KNOWN_BYTES_MAX)]
    records: Annotated[tuple[tuple[bytes, bytes], ...], Meta(max_length=512)]


class StateChunk(Struct, frozen=True, array_like=True, tag="state-chunk"):
    """Parts of the state at a checkpoint. The state's digest proves each of them.

    `root` is empty if it was not asked for.
    """

    index: Index
    state: Hash
    root: bytes
    pages: Annotated[tuple[StatePage, ...], Meta(max_length=128)] = ()
    ranges: Annotated[tuple[RangeRecords, ...], Meta(max_length=128)] = ()


StateMessage = FetchCheckpoint | StableCheckpoint | FetchState | StateChunk
