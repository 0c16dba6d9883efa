"""Which protocol should run now, and when a member may ask for it (epochs.md, Liveness).

A fixed `spec.mode` names the protocol. With `mode: Auto`, the measured network decides
(modes/decide.py). The measurements are in the store, so they reach the engine as a `Preference`.

If PBFT takes over although Raft should run, that is a fail-over. Each member then waits for its
cool-down before it asks for Raft again. A SWITCH needs the requests of d+1 members, so the
cool-down of at least one honest member is always respected.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from dwcp.wire.records import EpochRecord, Protocol
from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.epochs import epoch_switch
from dwcp_replica.consensus.epochs.cooldown import Cooldown


@dataclass(frozen=True, slots=True)
class Preference:
    """The protocol that the agreed mode needs, as long as the epoch runs another one.

    `at_start` is the protocol that it needed at the start of the current epoch.
    """

    protocol: Protocol
    at_start: Protocol


def fixed_protocol(genesis: EpochRecord, record: EpochRecord) -> Protocol | None:
    """The protocol that the spec chose, or None if the measured network decides."""
    policy = record.settings.modes
    if policy.detect:
        return None
    if policy == genesis.settings.modes:
        return genesis.protocol
    return policy.protocol


def _is_failover(started: Protocol, wanted: Protocol | None) -> bool:
    return started == "pbft" and wanted == "raft"


class ProtocolChoice:
    """Asks for the protocol that should run, as soon as this member's cool-down allows it."""

    def __init__(self, genesis: EpochRecord) -> None:
        self._genesis = genesis
        self.cooldown = Cooldown()
        self._changed_ms: int | None = None
        """When the protocol changed, as long as we don't know whether it was a fail-over."""

    def resume(self, records: Sequence[EpochRecord], now_ms: int) -> None:
        """Restore the cool-down after a restart.

        Records carry no time. So all fail-overs in the kept records count, from now on.
        """
        failures = sum(
            _is_failover(after.protocol, fixed_protocol(self._genesis, after))
            for before, after in pairwise(records)
            if before.protocol != after.protocol
        )
        # If a restart cleared the cool-down, members that crash under Raft would ask for Raft again
        # as soon as they are back.
        self.cooldown = Cooldown(now_ms, failures) if failures else Cooldown()
        self._changed_ms = None

    def enter(self, core: Core, before: EpochRecord) -> None:
        """Start the epoch that follows `before`."""
        self._count_change(failover=False)
        # An order of sites keeps the protocol, so the members have to ask for that of the new mode.
        # People chose it, and must not wait for a cool-down.
        if core.record.settings.modes != before.settings.modes:
            self.cooldown = Cooldown()
        runs = core.record.protocol
        if runs != before.protocol:
            self._changed_ms = core.now_ms
            if (fixed := fixed_protocol(self._genesis, core.record)) is not None:
                self._count_change(failover=_is_failover(runs, fixed))

    def on_tick(self, core: Core) -> None:
        """Ask for the protocol that the spec chose, if another one runs."""
        wanted = fixed_protocol(self._genesis, core.record)
        if wanted is None or wanted == core.record.protocol:
            return
        if core.phase.waiting or core.mute is not None or core.phase.halted is not None:
            return
        mine = core.ending.requests.get(core.me)
        asked = mine is not None and mine.protocol == wanted
        # Members return to Raft only after the cool-down. Whatever made it fail, such as a slow
        # leader that lies, is probably still there (epochs.md, Liveness).
        if not asked and self.cooldown.allows(core.now_ms):
            epoch_switch.request(core, wanted)

    def on_preference(self, core: Core, preference: Preference) -> None:
        """Ask for the protocol that fits the network, or repeat that request."""
        # Ignore this member's last request: it may have been behind the others.
        self._count_change(failover=_is_failover(core.record.protocol, preference.at_start))
        if core.phase.sealed or core.phase.waiting or core.phase.halted is not None:
            return
        wanted = preference.protocol
        # The preference may be from before the epoch that fixed the mode.
        if not core.record.settings.modes.detect or wanted == core.record.protocol:
            return
        mine = core.ending.requests.get(core.me)
        # Without a fail-over, the agreed decision has already waited for `cooldown_ms`.
        if mine is not None and mine.protocol == wanted:
            core.out.broadcast(mine)
        elif not self.cooldown.failures or self.cooldown.allows(core.now_ms):
            epoch_switch.request(core, wanted)

    def _count_change(self, *, failover: bool) -> None:
        changed_ms, self._changed_ms = self._changed_ms, None
        if changed_ms is not None:
            count = self.cooldown.failed if failover else self.cooldown.switched
            self.cooldown = count(changed_ms)
