"""Lets a replica sign many replies at once, because signing each of them is expensive.

A replica signs the list of the replies' digests. Each reply includes that list. A client can
therefore verify one reply, or use it as evidence, without seeing the other replies. To get such
replies, a client sets `shared` in its `ClaimSession` message.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

from msgspec import Meta, Struct

from dwcp.wire.envelope import Reply, reply_signing_bytes
from dwcp.wire.signing import Hash, Scope, Signer, digest

SHARED_REPLIES_MAX: Final = 32
SALT_BYTES: Final = 16


class SharedReply(Reply, frozen=True, array_like=True, tag="shared-reply"):
    """A reply whose signature covers the list `digests`. The list includes this reply's digest.

    Other clients see the list too, so each digest includes a random `salt`. Without the salt,
    another client could guess the request and its results, and check the guess against the digest.
    """

    salt: Annotated[bytes, Meta(min_length=SALT_BYTES, max_length=SALT_BYTES)]
    digests: Annotated[tuple[Hash, ...], Meta(max_length=SHARED_REPLIES_MAX)]


class SharedReplies(Struct, frozen=True, array_like=True, tag="shared-replies"):
    """Several replies that share a signature and go to the same session, sent in one frame."""

    replies: Annotated[tuple[SharedReply, ...], Meta(min_length=1, max_length=SHARED_REPLIES_MAX)]


def sign_together(
    scope: Scope, signer: Signer, replies: Sequence[Reply], salts: Sequence[bytes]
) -> list[SharedReply]:
    """Sign up to SHARED_REPLIES_MAX replies at once.

    `salts` must have SALT_BYTES random bytes for each reply.
    """
    salted = list(zip(replies, salts, strict=True))
    digests = tuple([_digest(scope, reply, salt) for reply, salt in salted])
    sig = signer.sign(_signing_bytes(scope, digests))
    return [
        SharedReply(
            reply.request,
            reply.index,
            reply.revision,
            reply.results,
            reply.epoch,
            reply.view,
            reply.member,
            sig,
            salt,
            digests,
        )
        for reply, salt in salted
    ]


def shared_signing_bytes(scope: Scope, reply: SharedReply) -> bytes | None:
    """The bytes that the replica signed, or None if they don't cover this reply."""
    # The signature covers only the list. Without this check, anybody could attach a signed list to
    # an invented reply.
    is_covered = _digest(scope, reply, reply.salt) in reply.digests
    return _signing_bytes(scope, reply.digests) if is_covered else None


def _digest(scope: Scope, reply: Reply, salt: bytes) -> bytes:
    return digest("shared-reply", salt, reply_signing_bytes(scope, reply))


def _signing_bytes(scope: Scope, digests: Sequence[bytes]) -> bytes:
    return scope.signing_bytes("shared-replies", b"".join(digests))
