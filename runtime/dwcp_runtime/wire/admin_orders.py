"""Creates the admin's signed orders to change members, clients and settings.

Pure: no clock, no randomness, no I/O. docs/how-to/members.md describes the changes.
"""

from __future__ import annotations

from typing import Any

import msgspec

from dwcp.wire.epoch_chain import Invitation, PackedRecords, RecordChain, sign_anchor
from dwcp.wire.records import (
    AdminChange,
    EpochRecord,
    SignedGenesis,
    scope_of,
)
from dwcp.wire.signing import Signer
from dwcp_runtime.wire.switch import AdminOrder


def admin_change(
    genesis: EpochRecord, record: EpochRecord, admin: Signer, successor: Signer
) -> AdminChange:
    """Sign that `successor` is the admin key from the epoch after `record` on."""
    epoch = record.epoch + 1
    key = successor.public_key
    signed = AdminChange(epoch, key, bytes(64), bytes(64)).signing_bytes(genesis.hash())
    return AdminChange(epoch, key, admin.sign(signed), successor.sign(signed))


def signed_order(chain: RecordChain, admin: Signer, **changes: Any) -> AdminOrder:
    """Sign an order that keeps everything but these fields of AdminOrder.

    They must include `expires_ms`, or the order has expired from the start.
    """
    record = chain.current
    unchanged = AdminOrder(record.epoch, record.protocol, record.members, bytes(64))
    unsigned = msgspec.structs.replace(unchanged, **changes)
    sig = admin.sign(unsigned.signing_bytes(scope_of(chain.genesis, record)))
    return msgspec.structs.replace(unsigned, sig=sig)


def invitation(genesis: SignedGenesis, chain: RecordChain, admin: Signer) -> Invitation:
    """Build the invitation for a new replica, with the admin's anchor of the current record."""
    anchor = sign_anchor(chain.genesis, chain.current, admin)
    return Invitation(genesis, PackedRecords.of(chain.certified), anchor)
