"""Restores the view of a PBFT replica after a restart.

The replica continues in the view that it had entered, or asks again for the view that it had asked
for. It never leads a view again in which it has proposed entries (epochs.md, Restart).
"""

from __future__ import annotations

from dwcp_replica.consensus.effects import ViewChangeReason
from dwcp_replica.consensus.pbft import view_change
from dwcp_replica.consensus.pbft.state import PbftCore
from dwcp_runtime.wire.peer import ViewCertificate


def resume(core: PbftCore, entered: int) -> None:
    """Restore the view that this replica had entered, or the later one that it had asked for."""
    core.view.restore(entered)
    # Others may have counted this VIEW-CHANGE. A vote in the view before it could make an entry
    # final that the next view starts without (epochs.md, VIEW-CHANGE).
    if core.pbft.changes.mine is not None and core.pbft.changes.mine.view > entered:
        core.view.move_to(core.pbft.changes.mine.view)
        core.leave_view()
        core.pbft.changes.add(core.pbft.changes.mine)
    elif entered > 1 and isinstance(core.view.election, ViewCertificate):
        first = core.log.at(core.view.start)
        if first is not None and first.header.term == entered:
            core.view.restore_start(core.view.election, core.view.start, first.entry)
        elif core.view.first is None and core.log.base.index < core.view.start:
            # The crash happened after the certificate was stored and before the first entry was. If
            # the log instead begins at a checkpoint above the view's first entry, this replica has
            # voted in the view and stays in it: entering it again could make it vote for a
            # different entry.
            core.leave_view()
    core.leave_view_behind_log()


def begin(core: PbftCore) -> None:
    """Ask for the next view if this replica was the primary.

    This is needed only if the log contains an entry of the view. A proposal is stored before it is
    sent, so without one this replica has proposed nothing and may lead the view.
    """
    # Suspicions are not stored, so a replica that has run in this epoch may have sent one.
    if core.view.number > 1 or core.log.last > core.record.start_index:
        core.pbft.doubts.note_suspicion(core.view.number)
    led_before = core.view.primary == core.me and core.log.tip.term == core.view.number
    # A leader that has forgotten an entry could sign a second one at the same index. In PBFT the
    # disk already prevents this, but the rule is the same for both protocols (epochs.md, Restart).
    # The backups join a primary's VIEW-CHANGE at once, so it costs no timeout.
    if led_before and core.phase.active and core.mute is None:
        view_change.start(core, core.view.number + 1, ViewChangeReason.RESTARTED)
