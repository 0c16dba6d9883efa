"""The format of a receipt: a file that proves offline that the cluster has executed a write.

It contains the client's signed request (the *envelope*), the results, and the members' signatures
on them. It also has the *epoch records*, which prove who the members were, from the first
(*genesis*) on.

docs/reference/receipts.md describes the format. People keep receipts for years, so a change to any
struct in them needs a new version. A hash or a signature covers every field.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec
from msgspec import Struct

from dwcp.wire.envelope import Envelope, Reply
from dwcp.wire.epoch_chain import CertifiedRecord, PackedRecords, RecordChain
from dwcp.wire.records import EpochRecord
from dwcp.wire.shared_replies import SharedReply
from dwcp.wire.signing import Count, Hash, Signature

MAGIC: Final = b"DWCP receipt "
FIRST_LINE: Final = MAGIC + b"2\n"


class ReplySignature(Struct, frozen=True, array_like=True):
    """One member's signature. If it covers several replies, `shared` has the salt and digests."""

    epoch: Count
    member: Count
    sig: Signature
    shared: tuple[bytes, tuple[Hash, ...]] | None


class ReceiptFile(Struct, frozen=True, array_like=True):
    """The content after FIRST_LINE. The last epoch record decides whose signatures count."""

    genesis: EpochRecord
    records: PackedRecords
    envelope: Envelope
    index: Count
    revision: Count
    results: bytes
    signatures: tuple[ReplySignature, ...]

    def reply(self, signed: ReplySignature) -> Reply:
        """The reply that a member signed. Its view is 0, because views are not signed."""
        answer = (self.envelope.digest(), self.index, self.revision, self.results)
        fields = (*answer, signed.epoch, 0, signed.member, signed.sig)
        return SharedReply(*fields, *signed.shared) if signed.shared else Reply(*fields)


def make_receipt(
    chain: RecordChain,
    earlier: Mapping[int, CertifiedRecord],
    envelope: Envelope,
    replies: Sequence[Reply],
) -> bytes:
    """Encode replies that were accepted under the chain's newest record.

    `earlier` has the records, by epoch, that the chain may have dropped since a reply arrived.
    """
    known = dict(earlier)
    known.update((certified.record.epoch, certified) for certified in chain.certified)
    epochs = {certified.record.epoch for certified in chain.shortest()}
    epochs.update(reply.epoch for reply in replies)
    records = PackedRecords.of(known[epoch] for epoch in sorted(epochs - {0}))
    answer = (replies[0].index, replies[0].revision, replies[0].results)
    file = ReceiptFile(chain.genesis, records, envelope, *answer, tuple(map(_signature, replies)))
    return FIRST_LINE + msgspec.msgpack.encode(file)


def _signature(reply: Reply) -> ReplySignature:
    shared = (reply.salt, reply.digests) if isinstance(reply, SharedReply) else None
    return ReplySignature(reply.epoch, reply.member, reply.sig, shared)
