"""Requests that end an epoch on purpose: by members, by the admin, or by sites.

An *epoch* is a period with fixed members, settings and protocol. To change any of them, the leader
puts the signed requests into a log entry, a SWITCH. If the log contains several when the epoch
ends, only the first valid one counts (epochs.md, Switching).

*Sites* are organizations that run a cluster together, in place of an admin. The *agreed time* is
the cluster's own clock, which each log entry carries.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from dwcp.wire.constants import CLIENTS_MAX
from dwcp.wire.records import AdminChange, ClientIdentity, EncodedSettings, Member, Protocol
from dwcp.wire.signing import Count, Scope, Signature
from dwcp.wire.sites import SitesOrder

MEMBERS_MAX = 1024


class SwitchRequest(Struct, frozen=True, array_like=True, tag="switch-request"):
    """A member asks to end `epoch` and to continue with `protocol` and the same members.

    `frees_evidence` means that the member asks because the signed messages that it must keep for
    this epoch take too much disk space.
    """

    epoch: Count
    protocol: Protocol
    member: Annotated[int, Meta(ge=0, lt=MEMBERS_MAX)]
    sig: Signature
    frees_evidence: bool = False

    def signing_bytes(self, scope: Scope) -> bytes:
        """The bytes that the member signs."""
        payload = self.epoch.to_bytes(8, "big") + self.protocol.encode()
        payload += b" evidence" if self.frees_evidence else b""
        return scope.signing_bytes("switch-request", payload)


class RequestedSwitch(Struct, frozen=True, array_like=True, tag="requested-switch"):
    """Requests for the same protocol from more members than may be faulty.

    At least one of these members is honest, and has waited for the minimum time between switches.
    """

    protocol: Protocol
    requests: Annotated[tuple[SwitchRequest, ...], Meta(max_length=MEMBERS_MAX)]


class AdminOrder(Struct, frozen=True, array_like=True, tag="admin-order"):
    """The admin's order: the protocol and all members of the epoch that follows `epoch`.

    It is signed under the record of `epoch`, so it cannot be replayed in a later one.
    `admin_change` replaces the admin key.
    """

    epoch: Count
    protocol: Protocol
    members: Annotated[tuple[Member, ...], Meta(max_length=MEMBERS_MAX)]
    sig: Signature
    admin_change: AdminChange | None = None
    clients: Annotated[tuple[ClientIdentity, ...], Meta(max_length=CLIENTS_MAX)] | None = None
    """All future clients, or None to keep them. Those not listed lose all access."""
    encoded_settings: EncodedSettings | None = None
    """All future settings, or None to keep them."""
    is_learning: bool = False
    """True if the order only lets its new members fetch data. It can never end the epoch."""
    expires_ms: Count = 0
    """The agreed time at which the order expires, so that a liar cannot use it months later."""

    def renews(self, other: AdminOrder) -> bool:
        """True if the two orders differ only in their expiry and their signature."""
        return msgspec.structs.replace(other, expires_ms=self.expires_ms, sig=self.sig) == self

    def signing_bytes(self, scope: Scope) -> bytes:
        """The bytes that the admin signs: every field except the signature."""
        unsigned = msgspec.structs.replace(self, sig=bytes(64))
        return scope.signing_bytes("admin-order", msgspec.msgpack.encode(unsigned))


class VersionOffer(Struct, frozen=True, array_like=True, tag="version-offer"):
    """A member supports the cluster versions up to `version`. `expires_ms` is an agreed time."""

    epoch: Count
    version: Count
    expires_ms: Count
    member: Annotated[int, Meta(ge=0, lt=MEMBERS_MAX)]
    sig: Signature

    def signing_bytes(self, scope: Scope) -> bytes:
        """The bytes that the member signs."""
        payload = msgspec.msgpack.encode((self.epoch, self.version, self.expires_ms))
        return scope.signing_bytes("version-offer", payload)


class TimedSwitch(Struct, frozen=True, array_like=True):
    """A SWITCH whose signatures expire. Only the admin's can change the protocol.

    `stamp_ms` repeats the agreed time of its log entry. Expiry is checked against this time, so the
    SWITCH stays valid however long the epoch takes to end.
    """

    protocol: Protocol
    stamp_ms: Count


class AdminSwitch(TimedSwitch, frozen=True, array_like=True, tag="admin-switch"):
    """A change that the admin has ordered."""

    order: AdminOrder


class VersionSwitch(TimedSwitch, frozen=True, array_like=True, tag="version-switch"):
    """Raises the cluster's version to the lowest offer. It has one offer per member, in order."""

    offers: Annotated[tuple[VersionOffer, ...], Meta(max_length=MEMBERS_MAX)]


class SitesSwitch(TimedSwitch, frozen=True, array_like=True, tag="sites-switch"):
    """A change of the policy, or of one site's list."""

    order: SitesOrder


Switch = RequestedSwitch | AdminSwitch | VersionSwitch | SitesSwitch
