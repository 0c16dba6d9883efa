"""What a site's operator tells the other sites, through its members (docs/design/sites.md)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from dwcp.wire.constants import SITES_MAX
from dwcp.wire.decoders import canonical_decoder_of
from dwcp.wire.signing import SIGNATURE_BYTES, Count, Hash, Signer, Verifier, unscoped
from dwcp.wire.sites import Approval, Policy, SiteList

NOTICE_PATH: Final = "/dwcp/v1/notice"
NOTICE_BYTES_MAX: Final = 32 * 1024
NONCE_HEADER: Final = "DWCP-Nonce"


class Notice(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a site wants, and what it has signed for that.

    - `policy`: the one in its manifest.
    - `genesis`: the hash of its genesis, or of the one with which it is ready to found the cluster.
    - `signatures`: those of members on the genesis, in their order.
    - `configuration`: that of its newest record, once the cluster is founded. New sites rely on it.
    - `obstacle`: why it does not go ahead.
    """

    cluster: str
    wall_ms: Count
    policy: Policy | None = None
    genesis: Hash | None = None
    signatures: Annotated[tuple[bytes, ...], Meta(max_length=SITES_MAX)] = ()
    configuration: Hash | None = None
    approval: Approval | None = None
    listed: SiteList | None = None
    obstacle: str = ""


_decode: Callable[[bytes], Notice] = canonical_decoder_of(Notice)


def sign_notice(notice: Notice, signer: Signer) -> bytes:
    """The signature, then the notice."""
    body = msgspec.msgpack.encode(notice)
    return signer.sign(unscoped("notice", body)) + body


def read_notice(signed: bytes, key: bytes, verifier: Verifier) -> Notice | None:
    """The notice, or None if this key has not signed it. Raises msgspec.DecodeError."""
    sig = signed[:SIGNATURE_BYTES]
    body = signed[SIGNATURE_BYTES:]
    return _decode(body) if body and verifier.verify(key, unscoped("notice", body), sig) else None


def put_signing_bytes(nonce: str, signed: bytes) -> bytes:
    """What a site signs to replace the notice at the member that has chosen this nonce."""
    return unscoped("put-notice", msgspec.msgpack.encode((nonce, signed)))
