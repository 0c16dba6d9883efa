"""Empty entries, which complete a compaction or a large delete when no client sends requests.

Each entry deletes a limited number of compacted events, and the state machine reports whether some
are left (`Applied.has_garbage`). If no other entry is in progress, the primary then proposes an
empty one. Backups accept an empty entry only if their own state machine needs one, or may need one
after the requests that it has not executed yet. Otherwise a lying primary could fill the log with
empty entries.

Backups replace a primary that does not propose a needed entry, as they do for a client's request.
They wait for the maximum difference between two clocks plus a timeout. The same applies to a
primary that does not propose a SWITCH. Otherwise a liar could ignore the admin's orders.
"""

from __future__ import annotations

from typing import Final

from dwcp.wire.constants import AHEAD_MS, BEHIND_MS
from dwcp_replica.consensus.core import Core

GAP_MS: Final = 50
"""The timestamp of an empty entry must be at least this much later than the one before."""


def is_due(core: Core, stamp_ms: int) -> bool:
    """True if an empty entry with this timestamp is allowed now."""
    # The gap limits how fast a lying primary can add empty entries, since their time must stay near
    # the backups' clocks.
    if stamp_ms < core.log.stamp_ms + GAP_MS:
        return False
    # The primary can be the first to complete a large delete. If the backups refused its entry, all
    # later requests would wait until it is sent again.
    execution = core.execution
    return execution.has_garbage or any(
        entry.requests for entry in core.log.after(execution.applied)
    )


def wants_entry(core: Core) -> bool:
    """True if the primary should propose an empty entry now."""
    # `has_garbage` is current only once the whole log is executed. An entry that is still under way
    # may finish the compaction, and backups would then refuse another one.
    return core.execution.applied == core.log.last and is_due(core, core.clock.ms)


def is_late(core: Core) -> bool:
    """True if an honest primary would already have proposed an entry that only it can propose."""
    return _switch_is_late(core) or _compaction_is_late(core)


def _switch_is_late(core: Core) -> bool:
    """True if a SWITCH is late.

    All members know about it, because orders and requests are repeated.
    """
    since_ms = core.ending.switch_since_ms
    return since_ms is not None and core.now_ms - since_ms > core.timers.timeout_ms()


def _compaction_is_late(core: Core) -> bool:
    """True if no entry comes although the state machine needs one."""
    if not core.execution.has_garbage or core.log.last != core.execution.applied:
        return False
    # The timestamp comes from the primary's clock and is compared with this replica's. Without the
    # tolerance, an honest primary with a slow clock would be replaced.
    patience_ms = min(BEHIND_MS + core.timers.timeout_ms(), AHEAD_MS)
    return core.clock.ms - core.log.stamp_ms >= patience_ms
