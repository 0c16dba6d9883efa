"""The admin's order for another spec.mode."""

from __future__ import annotations

from msgspec.structs import replace

from dwcp.wire.records import EpochRecord, ModePolicy, Protocol, scope_of
from dwcp.wire.signing import Signer
from dwcp_runtime.wire.switch import AdminSwitch


def mode_order(
    genesis: EpochRecord,
    record: EpochRecord,
    admin: Signer,
    modes: ModePolicy,
    protocol: Protocol | None = None,
) -> AdminSwitch:
    """The signed order for an epoch with these `modes`, by default in their first mode."""
    order = AdminSwitch(
        record.epoch,
        protocol or modes.protocol,
        record.members,
        bytes(64),
        encoded_settings=replace(record.settings, modes=modes).encoded(),
    )
    return replace(order, sig=admin.sign(order.signing_bytes(scope_of(genesis, record))))
