"""How a client or member proves its key when it connects: the first frame in each direction.

The replica sends a random nonce and its public key. The client signs both. A signature is therefore
valid only for one connection to one replica.

This module also has the small unsigned messages that follow on the connection. A *note* goes to the
replica, and a *notice* comes from it. Some are only for *gateways*, the clients that serve etcd's
API.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from dwcp.wire.envelope import envelope_scope
from dwcp.wire.epoch_chain import CertifiedRecord
from dwcp.wire.signing import Count, Hash, PublicKey, Signature, Signer

NONCE_BYTES: Final = 32
GATEWAY_NOTICE_S: Final = 1.0
GATEWAYS_LISTED_MAX: Final = 64
_Url = Annotated[str, Meta(max_length=300)]


class ServerHello(Struct, frozen=True, omit_defaults=True):
    """A replica's first frame: a random nonce, its public key, and the newest epoch that it knows.

    An epoch is one version of the cluster's configuration. With `traces`, the replica accepts
    TraceNote. `stamp_ms` is the cluster's recent time, which a client needs to open a session.
    """

    nonce: Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    identity: PublicKey
    traces: bool = False
    epoch: Count = 0
    stamp_ms: Count = 0


class EpochNotice(Struct, frozen=True, array_like=True, tag="epoch"):
    """Updates the epoch and the agreed time of `ServerHello`.

    The first notice of an epoch has its record. A client that misses one fetches the records.
    """

    epoch: Count
    stamp_ms: Count = 0
    certified: CertifiedRecord | None = None


class ClientHello(Struct, frozen=True):
    """A client's first frame: its public key and its signature."""

    client: PublicKey
    sig: Signature


class TraceNote(Struct, frozen=True, array_like=True, tag="trace"):
    """Names the W3C trace of the envelope with the digest `request`, if ServerHello asked for it.

    A note is not signed, not answered, and never enters the log.
    """

    request: Hash
    traceparent: Annotated[str, Meta(max_length=55)]


GatewayLimit = Literal[
    "gateway-queue", "watches", "logins", "open-calls", "too-many-connections", "too-much-memory"
]
"""The limits that a gateway reports to the members. Members have some of them too."""


class RefusalNote(Struct, frozen=True, array_like=True, tag="refusal"):
    """Tells a replica that a gateway has just refused a caller. It is not answered.

    The note names nobody. The replica lists it under the connection's client, so a client can only
    report itself.
    """

    limit: GatewayLimit


class GatewayNote(Struct, frozen=True, array_like=True, tag="gateway"):
    """Introduces a gateway. It gets a GatewayNotice at once, and then every GATEWAY_NOTICE_S."""

    group: Hash
    url: _Url


class GatewayNotice(Struct, frozen=True, array_like=True, tag="gateways"):
    """Tells a gateway whether the replica can commit, and which other gateways are connected.

    `urls` lists only the gateways with the same client key and group as the receiver.
    """

    has_leader: bool
    urls: Annotated[frozenset[_Url], Meta(max_length=GATEWAYS_LISTED_MAX)]


def client_hello_signing_bytes(genesis: bytes, hello: ServerHello) -> bytes:
    """What a client signs to connect. `genesis` is the hash of the genesis record."""
    payload = hello.nonce + hello.identity
    return envelope_scope(genesis).signing_bytes("client-hello", payload)


def client_hello(genesis: bytes, signer: Signer, hello: ServerHello) -> ClientHello:
    """Answer a replica's first frame."""
    return ClientHello(signer.public_key, signer.sign(client_hello_signing_bytes(genesis, hello)))
