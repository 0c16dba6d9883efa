"""Votes about which document operations can be deleted.

A document is a CRDT that grows with each operation. To save space, all members replace its old
operations by the same snapshot, called an *image*. The version at which they do so is the
*frontier*.

Each member votes for a frontier through the log, and a quorum of equal votes decides. A vote
includes the image's digest, so a replica can later fetch the image from anybody and verify it.
"""

from __future__ import annotations

import zlib
from typing import Annotated

from msgspec import Meta, Struct

from dwcp.wire.constants import COMPRESSION_RATIO_MAX, FRONTIER_HEADS_MAX, IMAGE_BYTES_MAX
from dwcp.wire.documents.operations import DocumentName
from dwcp.wire.signing import Count, Hash, digest


class Frontier(Struct, frozen=True, array_like=True):
    """The version that an image replaces.

    - `heads`: the hashes of the version's newest operations, sorted. If there are none, the image
      replaces no further operations, and only drops bookkeeping from the previous image.
    - `image`: the image's digest.
    - `number`: counts the document's frontiers. A new document has number 0, and no image.
    - `incarnation`: tells the document apart from deleted ones with the same name.
    - `forgets`: the image drops old editing sessions, which needs the votes of all members
      (dwcp.crdt.coverage).
    """

    heads: Annotated[tuple[Hash, ...], Meta(max_length=FRONTIER_HEADS_MAX)]
    image: Hash
    number: Count = 1
    incarnation: Count = 0
    forgets: bool = False


class FrontierVote(Struct, frozen=True, array_like=True, tag="frontier_vote"):
    """A member agrees to delete the operations up to this frontier.

    The member has all these operations on its disk, and considers them ready for deletion.
    `stamp_ms` must be higher than in the member's last vote. It need not be a real time.
    """

    stamp_ms: Count
    document: DocumentName
    frontier: Frontier


class FrontierVoted(Struct, frozen=True, array_like=True, tag="frontier_vote"):
    """The vote was accepted. It counts until the document has its next frontier."""


class FrontierGetRequest(Struct, frozen=True, array_like=True, tag="frontier_get"):
    """Ask for the agreed frontier of a document.

    The client must be allowed to read the document.
    """

    document: DocumentName


class FrontierResponse(Struct, frozen=True, array_like=True, tag="frontier"):
    """The agreed frontier, or None if the document does not exist."""

    frontier: Frontier | None = None


def compress_image(encoded: bytes) -> bytes:
    """The form in which an image is stored and sent. It may differ between versions of zlib."""
    image = zlib.compress(encoded)
    if len(encoded) > COMPRESSION_RATIO_MAX * len(image):
        compressor = zlib.compressobj(strategy=zlib.Z_HUFFMAN_ONLY)  # at least one bit per byte
        image = compressor.compress(encoded) + compressor.flush()
    return image


def decompress_image(image: bytes) -> bytes:
    """Undo `compress_image`. Raises ValueError if the data is invalid, too dense, or padded."""
    decompressor = zlib.decompressobj()
    bytes_max = min(COMPRESSION_RATIO_MAX * len(image), IMAGE_BYTES_MAX)
    try:
        encoded = decompressor.decompress(image, bytes_max + 1)
    except zlib.error as error:
        raise ValueError(str(error)) from None
    if len(encoded) > bytes_max or not decompressor.eof:
        raise ValueError("the data is incomplete, or expands too much")
    # Padding does not change the digest, so a liar could use it to fill our disk.
    if decompressor.unused_data or len(image) > len(encoded) * 5 // 4 + 64:
        raise ValueError("the data is padded")
    return encoded


def image_digest(image: bytes) -> bytes:
    """The digest that identifies an image, however it was compressed: 32 bytes.

    Data that cannot be decompressed has a digest that no image has.
    """
    try:
        return digest("document-image", decompress_image(image))
    except ValueError:
        return digest("document-no-image", image)
