"""Raises the cluster version once all members support a higher one (docs/design/versions.md)."""

from __future__ import annotations

from typing import Final

from msgspec import structs

from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.rules import triggers
from dwcp_runtime.wire.switch import VersionOffer, VersionSwitch

TRIAL_MS: Final = 60_000
"""New code runs this long before it offers its version, so a failed update can be rolled back."""
OFFER_MS: Final = 30_000
"""Offers expire. Otherwise a liar could keep them until a member is rolled back, and stop it."""


class VersionOffers:
    """Sends the offers of a member whose code supports the versions up to `supported`."""

    def __init__(self, supported: int) -> None:
        self.supported = supported
        self._due_ms: int | None = None

    def on_tick(self, core: Core) -> None:
        """Send an offer if one is due."""
        if self.supported <= core.record.version or core.mute is not None or core.phase.waiting:
            return
        if self._due_ms is None:
            self._due_ms = core.now_ms + TRIAL_MS
        if core.now_ms < self._due_ms:
            return
        self._due_ms = core.now_ms + OFFER_MS // 6
        expires_ms = core.stamp_ms + OFFER_MS
        offer = VersionOffer(core.record.epoch, self.supported, expires_ms, core.me, bytes(64))
        offer = structs.replace(offer, sig=core.sign(offer.signing_bytes(core.membership.scope)))
        core.ending.add_offer(offer)
        core.out.broadcast(offer)


def on_offer(core: Core, sender: int, message: VersionOffer) -> None:
    """Keep a member's offer. Nobody else may send it, or a replay could replace a newer one."""
    if sender == message.member and triggers.is_valid_offer(core.membership, message):
        core.ending.add_offer(message)
    else:
        core.out.refuse(sender, message, "signature")


def offered(core: Core) -> VersionSwitch | None:
    """The SWITCH that raises the version, if all members offer that now."""
    offers = tuple(offer for _, offer in sorted(core.ending.offers.items()))
    switch = VersionSwitch(core.record.protocol, core.stamp_ms, offers)
    return switch if triggers.has_all_offers(core.record, switch) else None
