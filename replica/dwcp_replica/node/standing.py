"""Tracks a running replica's place in the cluster: its epoch, its membership and its key.

An *epoch* is a period with fixed members, whose public keys are listed in the epoch's *record*.
`RunningReplica` reports three events from the consensus engine:

    seal    the replica has stopped voting in the old epoch
    enter   a new record applies. It may add this replica, remove it, or list its next key
    settle  a quorum has the state with which the new epoch starts

A removed member may leave, and a replaced key may be erased, only after the last of these events.
"""

from __future__ import annotations

import asyncio

from dwcp.wire.records import EpochRecord, scope_of
from dwcp.wire.signing import Signer
from dwcp_replica.consensus.effects import (
    EpochEntered,
    EpochSealed,
)
from dwcp_replica.durable.datadir import DataDirectory
from dwcp_replica.node.orders import Refusal, key_refusal
from dwcp_replica.node.startup import Recovered
from dwcp_runtime.wire.rekey import KeyRequest, NextKey, sign_next_key


class Standing:
    """The current record, and this replica's position and key in that record."""

    def __init__(
        self, genesis: EpochRecord, directory: DataDirectory, recovered: Recovered
    ) -> None:
        status = recovered.core.status()
        self.record = status.record
        self.me = status.me
        """This replica's position among the record's members; None if it is not a member."""
        self.settled = self.record.epoch == 0
        self.removed = asyncio.Event()
        """Set when this replica is a former member that the cluster no longer needs."""
        self.ended: EpochSealed | None = None
        """The last epoch that this process has sealed, and why."""
        self._genesis = genesis
        self._directory = directory
        self._core = recovered.core
        self._keys = recovered.keys

    def seal(self, event: EpochSealed) -> None:
        """Remember why an epoch has ended."""
        self.ended = event

    def enter(self, event: EpochEntered) -> None:
        """Move to a new epoch, which is not settled yet."""
        self.record = event.certified.record
        self._directory.note_version(self.record.version)
        self.me = event.me
        self.settled = False

    def settle(self) -> bool:
        """Finish this member's removal or its change of key. Returns True if the key changed."""
        self.settled = True
        # Keys are erased only now. Until a quorum has the start of the epoch, the cluster may still
        # need the old members (epochs.md, Changing members).
        if self.me is None and self.was_member:
            self.removed.set()
        elif self.me is not None and self.signer is self._directory.next_signer:
            self._directory.adopt_next_key()
            self._keys.adopted()
            return True
        return False

    @property
    def signer(self) -> Signer:
        """This replica's key in the current record."""
        signer, _ = self._keys.of(self.record)
        return signer

    @property
    def was_member(self) -> bool:
        """True if this replica is a member of the current epoch, or was one of an earlier epoch."""
        for record in self._core.chain.records:
            # The engine may already know later epochs, whose events are not published yet.
            if record.epoch <= self.record.epoch:
                _, position = self._keys.of(record)
                if position is not None:
                    return True
        return False

    def next_key(self, request: KeyRequest, mute: str | None) -> NextKey | Refusal:
        """Create or return this member's next key, or return the reason for refusing.

        `mute` is the reason why this member signs nothing, if any. Raises DiskFailure.
        """
        refusal = key_refusal(
            request,
            (self._genesis, self.record),
            self.me,
            settling=self.signer is not self._directory.signer,
            mute=mute,
        )
        if refusal is not None:
            return refusal
        following = self._directory.make_next_key()
        self._keys.expect(following)
        scope = scope_of(self._genesis, self.record)
        return sign_next_key(request, scope, self.signer, following)
