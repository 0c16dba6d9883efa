"""The handshake of a connection between two replicas.

TLS proves who the server is, because the *dialer*, which opens the connection, knows the server's
certificate. This handshake proves who the dialer is:

    server --> dialer    Challenge: a random nonce
    dialer --> server    Hello: its public key, and its signature over the nonce

The dialer names its key, not its member number. Numbers change with the membership, and a replica
that has missed such a change must still be able to connect and catch up.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from dwcp.net.frame_rules import FrameError
from dwcp.wire.decoders import decoder_of
from dwcp.wire.hello import NONCE_BYTES
from dwcp.wire.signing import Count, PublicKey, Scope, Signature, Signer, Verifier

PEER_PATH: Final = "/dwcp/v1/peer"
HELLO_TIMEOUT_S: Final = 5.0
HEARTBEAT_S: Final = 2.5


class Challenge(Struct, frozen=True, omit_defaults=True):
    """The server's first frame. It names the server's key only if the cluster has several sites."""

    nonce: Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    identity: PublicKey | None = None


class Hello(Struct, frozen=True):
    """A member's answer to a Challenge: its key, epoch and signature."""

    identity: PublicKey
    epoch: Count
    sig: Signature


@dataclass(frozen=True, slots=True)
class LocalMember:
    """This replica as its peers know it.

    `cluster` is the hash of the genesis record, `certificate` the SHA-256 of the certificate (DER)
    that it shows on its peer port.
    """

    cluster: bytes
    epoch: int
    signer: Signer
    certificate: bytes
    has_sites: bool = False

    def challenge(self, nonce: bytes) -> bytes:
        """The first frame that this replica sends to a dialer."""
        identity = self.signer.public_key if self.has_sites else None
        return msgspec.msgpack.encode(Challenge(nonce, identity))


_decode_challenge: Callable[[bytes], Challenge] = decoder_of(Challenge)
_decode_hello: Callable[[bytes], Hello] = decoder_of(Hello)


def _signing_bytes(
    cluster: bytes, nonce: bytes, certificate: bytes, identity: bytes, epoch: int
) -> bytes:
    """The bytes that a dialer signs."""
    # The nonce prevents a replay. The server's certificate prevents a relay: a lying member could
    # otherwise pass on another member's challenge, and connect there in the dialer's name.
    payload = nonce + certificate + identity + epoch.to_bytes(8, "big")
    return Scope(cluster, cluster).signing_bytes("peer-hello", payload)


def is_from(identity: bytes, challenge: bytes) -> bool:
    """True unless the challenge names a key other than `identity`. Raises msgspec.DecodeError."""
    return _decode_challenge(challenge).identity in (None, identity)


def answer(local: LocalMember, certificate: bytes, challenge: bytes) -> bytes:
    """The answer to the challenge of the server with this `certificate`.

    Raises msgspec.DecodeError.
    """
    nonce = _decode_challenge(challenge).nonce
    identity = local.signer.public_key
    epoch = local.epoch
    message = _signing_bytes(local.cluster, nonce, certificate, identity, epoch)
    sig = local.signer.sign(message)
    return msgspec.msgpack.encode(Hello(identity, epoch, sig))


def check(
    local: LocalMember,
    number_of: Callable[[bytes], int | None],
    verifier: Verifier,
    nonce: bytes,
    frame: bytes,
) -> int:
    """Verify a dialer's hello, and return its peer number. Raises FrameError."""
    try:
        hello = _decode_hello(frame)
    except msgspec.DecodeError:
        raise FrameError("hello-malformed") from None
    number = number_of(hello.identity)
    # All later messages on this connection are attributed to this peer. So only known keys may
    # connect: those of members, and of replicas that the admin has ordered to join.
    if number is None or hello.identity == local.signer.public_key:
        raise FrameError("hello-member")
    message = _signing_bytes(local.cluster, nonce, local.certificate, hello.identity, hello.epoch)
    if not verifier.verify(hello.identity, message, hello.sig):
        raise FrameError("hello-signature")
    return number
