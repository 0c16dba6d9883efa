"""What a replica does in an epoch that is sealed, or whose start it does not have yet.

No protocol runs in this phase. The replica sends its status, fetches and sends missing data,
repeats its SEAL, and takes part in the slot.
"""

from __future__ import annotations

from typing import Final

from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.driver import Handler
from dwcp_replica.consensus.epochs import epoch_switch, slot
from dwcp_replica.consensus.rules import adoption, election_store, peers
from dwcp_replica.consensus.transfer import catchup
from dwcp_runtime.wire.peer import Bodies, Elections, FetchBodies, Status


def on_tick(core: Core) -> None:
    """Do what is due."""
    slot.on_tick(core)
    if not core.timers.take_heartbeat(core.now_ms):
        return
    core.out.broadcast(peers.status(core))
    if core.phase.waiting:
        # The epoch manager fetches the entries, because they belong to ended epochs.
        catchup.fetch_missing_state(core)
    else:
        catchup.fetch_missing(core)
    # The slot needs a quorum of SEALs, so a lost one could block it forever (epochs.md, Liveness).
    # It is always the same SEAL: this member's statement of its log must not change.
    if core.ending.seal is not None and core.mute is None:
        core.out.broadcast(core.ending.seal)
    epoch_switch.retry(core)
    slot.resend(core)


def deadline_ms(core: Core) -> int:
    """When the next tick is needed."""
    due = [core.timers.heartbeat_ms]
    timer_ms = core.ending.slot.timer_ms
    if timer_ms is not None:
        due.append(timer_ms + slot.timeout_ms(core) + 1)
    return min(due)


def on_bodies(core: Core, sender: int, message: Bodies) -> None:
    """Process requested bodies, and continue with whatever waited for them."""
    if adoption.take_bodies(core, sender, message):
        epoch_switch.retry(core)


def on_elections(core: Core, sender: int, message: Elections) -> None:
    """Process requested election certificates, and continue with whatever waited for them."""
    if election_store.on_elections(core, sender, message):
        epoch_switch.retry(core)


def on_status(core: Core, sender: int, message: Status) -> None:
    """Remember the status of another replica. It may have entries that are missing here."""
    core.peers.note_status(sender, message)


HANDLERS: Final[dict[type[object], Handler]] = {
    FetchBodies: adoption.on_fetch_bodies,
    Bodies: on_bodies,
    Elections: on_elections,
    Status: on_status,
}
"""These handlers replace the driver's."""
