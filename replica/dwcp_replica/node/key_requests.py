"""Decides whether a member may create its next identity key, and explains a refusal."""

from __future__ import annotations

from typing import Final

from dwcp.identity import Ed25519Verifier
from dwcp.wire.records import EpochRecord, scope_of
from dwcp_replica.node.orders import Refusal
from dwcp_runtime.wire.rekey import KeyRequest, request_fault

_MESSAGES: Final = {
    "key-epoch": "the request is for epoch {asked}, and this replica is in epoch {epoch}: sign it "
    "for the current record",
    "key-signature": "the request does not carry the signature of the cluster's admin key under "
    "the record of epoch {epoch}",
    "key-member": "the request is for {member}, and this replica is {me}",
    "key-settling": "the last change of this key is not finished: a quorum is not ready in epoch "
    "{epoch} yet",
    "key-mute": "this replica signs nothing ({mute}): its key can change when it votes again",
}


def key_refusal(
    request: KeyRequest,
    records: tuple[EpochRecord, EpochRecord],
    me: int | None,
    *,
    settling: bool,
    mute: str | None,
) -> Refusal | None:
    """A reason code and message, if refused. `records` are the genesis and the current record."""
    genesis, record = records
    scope = scope_of(genesis, record)
    name = "no member" if me is None else record.members[me].name
    reason = request_fault(record, scope, request, Ed25519Verifier())
    if reason is None and name != request.member:
        reason = "key-member"
    # The disk holds one next key. Until the epoch is settled, that is the key in use, and it must
    # not be offered as a new one.
    if reason is None and settling:
        reason = "key-settling"
    if reason is None and mute is not None:
        reason = "key-mute"
    if reason is None:
        return None
    message = _MESSAGES[reason].format(
        asked=request.epoch, epoch=record.epoch, member=request.member, me=name, mute=mute
    )
    return reason, message
