"""Decides when to replace a leader that is up but not working, and when to ask for PBFT."""

from __future__ import annotations

from typing import Final

from dwcp_replica.consensus.effects import PanicReason, ViewChangeReason
from dwcp_replica.consensus.raft.state import RaftCore
from dwcp_replica.consensus.rules import empty_entries, suspicion

PANIC_TIMEOUTS: Final = 2
"""After this many request timeouts, another leader has not helped either."""
PANIC_ELECTIONS: Final = 4
"""After this many failed elections in a row, a replica asks for PBFT."""


def panic_reason(core: RaftCore) -> PanicReason | None:
    """Why Raft should be replaced by PBFT (epochs.md, Liveness), or None."""
    if core.timers.attempts > PANIC_ELECTIONS:
        return PanicReason.ELECTIONS_FAILED
    # A PANIC counts until the epoch ends, so the outages of different followers would add up.
    return PanicReason.STARVED if is_starved(core) and not core.outage.is_on else None


def is_starved(core: RaftCore) -> bool:
    """True if requests or entries still wait although there was time to elect another leader.

    The timeout doubles with each failed election.
    """
    # This is longer than the timeout for replacing a leader, so an election gets its chance before
    # the epoch ends. Time before this process joined the epoch does not count, or a restarted
    # member would PANIC at once (epochs.md, Liveness).
    patience_ms = PANIC_TIMEOUTS * core.timers.timeout_ms()
    waiting = [] if (oldest := core.pool.oldest_ms()) is None else [oldest]
    if core.log.last > core.certificates.final:
        waiting.append(core.timers.progress_ms)
    return any(
        core.now_ms - max(since, core.raft.timer.begun_ms) > patience_ms for since in waiting
    )


def ignores_request(core: RaftCore) -> bool:
    """True if the leader is heard and its entries become final, but a request waits too long."""
    oldest_ms = core.pool.oldest_ms()
    too_old_ms = core.now_ms - core.timers.timeout_ms()
    if (
        not core.phase.active
        or oldest_ms is None
        or max(oldest_ms, core.timers.view_since_ms) >= too_old_ms
    ):
        return False
    is_heard = core.now_ms - (core.raft.timer.heard_ms or 0) <= core.raft.timer.patience_ms
    return is_heard and (
        core.log.last == core.certificates.final or core.timers.progress_ms >= too_old_ms
    )


def silence(core: RaftCore) -> ViewChangeReason:
    """Why no heartbeats arrive, as far as this replica knows."""
    has_resigned = core.raft.timer.has_resigned
    return ViewChangeReason.RESIGNED if has_resigned else ViewChangeReason.SILENT


def reason(core: RaftCore) -> ViewChangeReason | None:
    """Why the current leader should be replaced, or None if it is working.

    Plain Raft would follow a leader forever that sends heartbeats and orders nothing. A lying
    leader could do that. As in PBFT, members therefore replace a leader that does not order
    clients' requests in time, and the timeout doubles.
    """
    if core.view.primary in core.evidence.convicted:
        return ViewChangeReason.EQUIVOCATION
    if suspicion.is_given_up(core, core.view.primary):
        return ViewChangeReason.SLOW
    too_old_ms = core.now_ms - core.timers.timeout_ms()
    # A new leader gets a whole timeout. Requests that waited under the previous leader would
    # otherwise depose it before it could order anything (Castro and Liskov 1999, section 4.5.2).
    if core.view.primary == core.me or core.timers.view_since_ms >= too_old_ms:
        return None
    oldest = core.pool.oldest_ms()
    if oldest is not None and oldest < too_old_ms:
        return ViewChangeReason.TIMEOUT
    if core.log.last > core.certificates.final and core.timers.progress_ms < too_old_ms:
        return ViewChangeReason.TIMEOUT
    return ViewChangeReason.TIMEOUT if empty_entries.is_late(core) else None
