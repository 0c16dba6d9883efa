"""The handshake of a peer connection: the dialer signs the server's nonce.

A dialer is identified by its key. Numbers change between epochs, and two replicas may be in
different epochs. A replica that lags must be able to connect in order to catch up.

Both sides send the oldest and newest wire protocol version that they support, and use the newest
that they share. This lets old and new members talk during a rolling update. So far there is only
version 1, which is also the default. The versions are not signed: a pinned certificate protects
both frames, so only the peer itself could change them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import msgspec

from dwcp.wire.decoders import decoder_of
from dwcp.wire.hello import Challenge, Hello
from dwcp.wire.signing import Scope, Signer, Verifier

PEER_PATH: Final = "/dwcp/v1/peer"
HELLO_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Versions:
    """A range of supported wire protocol versions, from `oldest` to `newest`."""

    oldest: int
    newest: int

    def common(self, other: Challenge | Hello) -> int:
        """The newest that both speak. Raises HelloError."""
        newest = min(self.newest, other.newest)
        if newest < max(self.oldest, other.oldest):
            raise HelloError("hello-version")
        return newest


SPOKEN: Final = Versions(oldest=1, newest=1)
"""The versions that we support. Raise `oldest` only when no older member can still be running."""


@dataclass(frozen=True, slots=True)
class LocalMember:
    """This replica as its peers know it.

    `cluster` is the hash of the genesis record, `certificate` the SHA-256 of the certificate (DER)
    that it shows on its peer port, `wire` which versions it speaks.
    """

    cluster: bytes
    epoch: int
    signer: Signer
    certificate: bytes
    wire: Versions = SPOKEN

    def challenge(self, nonce: bytes) -> bytes:
        """The first frame that this replica sends to a dialer."""
        return msgspec.msgpack.encode(Challenge(nonce, self.wire.oldest, self.wire.newest))


class HelloError(Exception):
    """A dialer did not prove that it may connect; `reason` is a reason code."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"peer hello refused: {reason}")
        self.reason = reason


_decode_challenge: Callable[[bytes], Challenge] = decoder_of(Challenge)
_decode_hello: Callable[[bytes], Hello] = decoder_of(Hello)


def _signing_bytes(
    cluster: bytes, nonce: bytes, certificate: bytes, identity: bytes, epoch: int
) -> bytes:
    """Includes the server's certificate, so a hello cannot be replayed to another member."""
    payload = nonce + certificate + identity + epoch.to_bytes(8, "big")
    return Scope(cluster, cluster).signing_bytes("peer-hello", payload)


def answer(local: LocalMember, certificate: bytes, challenge: bytes) -> bytes:
    """The answer to the challenge of the server with this `certificate`.

    Raises msgspec.DecodeError, and HelloError when there is no version that both speak.
    """
    shown = _decode_challenge(challenge)
    local.wire.common(shown)
    identity, epoch = local.signer.public_key, local.epoch
    message = _signing_bytes(local.cluster, shown.nonce, certificate, identity, epoch)
    sig = local.signer.sign(message)
    return msgspec.msgpack.encode(Hello(identity, epoch, sig, local.wire.oldest, local.wire.newest))


def check(
    local: LocalMember,
    number_of: Callable[[bytes], int | None],
    verifier: Verifier,
    nonce: bytes,
    frame: bytes,
) -> tuple[int, int]:
    """The dialer's number, by its key, and the version to speak with it. Raises HelloError."""
    try:
        hello = _decode_hello(frame)
    except (msgspec.DecodeError, RecursionError):
        raise HelloError("hello-malformed") from None
    number = number_of(hello.identity)
    if number is None or hello.identity == local.signer.public_key:
        raise HelloError("hello-member")
    message = _signing_bytes(local.cluster, nonce, local.certificate, hello.identity, hello.epoch)
    if not verifier.verify(hello.identity, message, hello.sig):
        raise HelloError("hello-signature")
    return number, local.wire.common(hello)
