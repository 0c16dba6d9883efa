"""Creates the admin's signed orders to change members, clients and settings.

Pure: no clock, no randomness, no I/O. docs/how-to/members.md describes the changes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from dwcp.wire.epoch_chain import Invitation, RecordChain, sign_anchor
from dwcp.wire.records import (
    AdminChange,
    ClientIdentity,
    EpochRecord,
    Member,
    Protocol,
    Settings,
    SignedGenesis,
    scope_of,
)
from dwcp.wire.signing import Signer
from dwcp_runtime.wire.switch import AdminSwitch


def order(
    chain: RecordChain, members: Sequence[Member], admin: Signer, *, is_learning: bool = False
) -> AdminSwitch:
    """Sign an order that sets the members of the epoch after the current record."""
    return signed_order(chain, admin, members=tuple(members), is_learning=is_learning)


def settings_order(
    chain: RecordChain,
    clients: Mapping[str, bytes],
    admin: Signer,
    settings: Settings,
    protocol: Protocol,
) -> AdminSwitch:
    """Sign an order that sets the clients, the settings and the protocol of the next epoch."""
    listed = tuple(ClientIdentity(name, key) for name, key in clients.items())
    encoded = settings.encoded(chain.current.version)
    return signed_order(chain, admin, protocol=protocol, clients=listed, encoded_settings=encoded)


def admin_change(
    genesis: EpochRecord, record: EpochRecord, admin: Signer, successor: Signer
) -> AdminChange:
    """Sign that `successor` is the admin key from the epoch after `record` on."""
    epoch, key = record.epoch + 1, successor.public_key
    signed = AdminChange(epoch, key, bytes(64), bytes(64)).signing_bytes(genesis.hash())
    return AdminChange(epoch, key, admin.sign(signed), successor.sign(signed))


def admin_key_order(chain: RecordChain, admin: Signer, successor: Signer) -> AdminSwitch:
    """Sign an order that replaces the admin key, and changes nothing else."""
    change = admin_change(chain.genesis, chain.current, admin, successor)
    return signed_order(chain, admin, admin_change=change)


def signed_order(chain: RecordChain, admin: Signer, **changes: Any) -> AdminSwitch:
    """Sign an order that keeps everything but these fields of AdminSwitch."""
    record = chain.current
    unchanged = AdminSwitch(record.epoch, record.protocol, record.members, bytes(64))
    unsigned = msgspec.structs.replace(unchanged, **changes)
    sig = admin.sign(unsigned.signing_bytes(scope_of(chain.genesis, record)))
    return msgspec.structs.replace(unsigned, sig=sig)


def invitation(genesis: SignedGenesis, chain: RecordChain, admin: Signer) -> Invitation:
    """Build the invitation for a new replica, with the admin's anchor of the current record."""
    anchor = sign_anchor(chain.genesis, chain.current, admin)
    return Invitation(genesis, tuple(chain.certified), anchor)
