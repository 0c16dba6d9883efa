"""Restores an epoch, and how far its end had come, from the records on disk after a restart."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from dwcp.wire.chain import Certificate
from dwcp.wire.epoch_chain import PackedRecords
from dwcp_replica.consensus import restore
from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.effects import (
    BaseRecord,
    CertificateRecord,
    EnteredRecord,
    EntryRecord,
    EpochsRepeated,
    Record,
    SealedRecord,
    SlotChangeRecord,
    SlotPreparedRecord,
    SlotVoteRecord,
    TermRecord,
    ViewChangeRecord,
)
from dwcp_replica.consensus.epochs import seals, slot, succession
from dwcp_replica.consensus.epochs.past_epochs import PastEpochs
from dwcp_replica.consensus.log.chain import LogEntry, Point
from dwcp_replica.consensus.restore import OwnState
from dwcp_replica.consensus.rules import collection
from dwcp_replica.consensus.state.phase import Step

LOG_RECORDS: Final = (BaseRecord, EntryRecord, EnteredRecord, TermRecord, ViewChangeRecord)
"""Records that a member only writes after the epoch has begun for it."""


def state_for_epoch(core: Core, past: PastEpochs, own: OwnState | None) -> OwnState | None:
    """Adapt the state found at the start to the current epoch's log.

    Returns None if the state is not newer than the epoch's start and the history leads from there
    to the start.
    """
    if own is None or own.applied is None or own.applied > core.record.start_index:
        return own
    if own.applied == core.record.start_index and core.record.epoch == 0:
        return own
    if own.applied < past.history.base.index:
        return OwnState(None, b"")
    return None


def replay_epoch(
    core: Core,
    past: PastEpochs,
    segment: Iterable[Record],
    resume: Callable[[Core, int], None],
    own: OwnState | None = None,
) -> None:
    """Restore one epoch from its records. Entries of earlier epochs are restored first.

    They may have been fetched late, and may start above the state that was found (`own`).
    """
    mine: list[Record] = []
    for record in segment:
        if isinstance(record, EntryRecord) and record.entry.header.epoch < core.record.epoch:
            header = record.entry.header
            is_in_history = past.history.hash_at(header.index) == header.hash()
            if header.index > past.history.base.index and not is_in_history:
                past.put(LogEntry.of(record.entry))
        elif isinstance(record, BaseRecord) and is_old_base(core, record):
            if past.history.hash_at(record.index) != record.hash:
                point = Point(record.index, record.hash, record.term)
                past.rebase(point, record.stamp_ms, record.body or None)
            if record.certificate is not None:
                past.add_checkpoint(record.certificate)
        elif isinstance(record, CertificateRecord) and is_old_checkpoint(core, record.certificate):
            past.add_checkpoint(record.certificate)
        else:
            mine.append(record)
    bases = [r.index for r in mine if isinstance(r, BaseRecord)]
    if core.phase.waiting and max(bases, default=0) > core.record.start_index:
        past.skip()
        # this is its first view, unless a later record says otherwise
        core.phase.advance(Step.BEGIN)
    # The entries between the saved state and the epoch's start are gone, so this replica has to
    # fetch a state before it may vote (epochs.md, Changing members).
    if not took_part(mine) and lacks_start(past, own):
        core.execution.lose_state()
    succession.begin(core, past)
    restore.replay(core, mine, resume, state_for_epoch(core, past, own))
    replay_ending(core, mine)


def took_part(mine: Iterable[Record]) -> bool:
    """True if this replica had begun the epoch.

    Only then are there records of its log, term or view.
    """
    return any(isinstance(record, LOG_RECORDS) for record in mine)


def lacks_start(past: PastEpochs, own: OwnState | None) -> bool:
    """True if there are missing entries between the state that was found and the epoch's start."""
    return own is not None and (own.applied is None or own.applied < past.history.base.index)


def is_old_base(core: Core, record: BaseRecord) -> bool:
    """True if this is the base of the history of ended epochs, and not of the current log."""
    certificate = record.certificate
    is_old = certificate is not None and is_old_checkpoint(core, certificate)
    return is_old or record.index < core.record.start_index


def is_old_checkpoint(core: Core, certificate: Certificate) -> bool:
    """True for a stable checkpoint of an ended epoch."""
    return certificate.kind == "checkpoint" and certificate.header.epoch < core.record.epoch


def durable(core: Core, past: PastEpochs, saved: int) -> list[Record]:
    """All records that a restart from the state at `saved` needs. They replace all earlier ones."""
    records: list[Record] = []
    if core.record.epoch > 0:
        floor = min(saved, past.final)
        base = past.history.point(past.history.reach_back(floor, core.checkpoints.interval_bytes))
        stamp_ms = past.history.stamp_at(base.index)
        body = past.history.body_at(base.index) or b""
        records.append(BaseRecord(base.index, base.hash, base.term, stamp_ms, None, body))
        records.append(EpochsRepeated(PackedRecords.of(past.chain.certified)))
        records += [
            CertificateRecord(past.checkpoints[index])
            for index in sorted(past.checkpoints)
            if index >= base.index
        ]
        records += [EntryRecord(logged.entry) for logged in past.history.after(base.index)]
    if not core.phase.waiting:
        records += collection.durable(core, saved)
    ending = core.ending
    slot_state = core.ending.slot
    # A new log file must repeat every promise. Without the SEAL, a restarted member would vote in
    # the epoch again. Without the slot's records, it could accept a second value in a view, or hide
    # a prepared one, and two records could be decided (epochs.md, On disk first).
    if ending.seal is not None:
        records.append(SealedRecord(ending.seal))
    if slot_state.change is not None and (
        slot_state.voted is None or slot_state.change.view >= slot_state.voted[0]
    ):
        view_change: list[Record] = [SlotChangeRecord(slot_state.change)]
    else:
        view_change = []
    if slot_state.voted is not None:
        view, digest = slot_state.voted
        # An earlier value that this member has prepared may be decided. A later primary must then
        # propose it again, and may have to fetch it from here.
        prepared = slot_state.prepared
        if prepared is not None and prepared.value != digest:
            records.append(SlotVoteRecord(prepared.view, slot_state.values[prepared.value]))
        records.append(SlotVoteRecord(view, slot_state.values[digest], slot_state.proposal))
    if slot_state.prepared is not None:
        records.append(SlotPreparedRecord(slot_state.prepared))
    # The VIEW-CHANGE comes last, because replaying a vote ends the wait for the view of that vote.
    return records + view_change


def replay_ending(core: Core, records: Iterable[Record]) -> None:
    """Restore the SEAL and the state of the slot. Other records are ignored."""
    state = core.ending.slot
    for record in records:
        match record:
            case SealedRecord(seal):
                core.ending.set_my_seal(seal)
                seals.keep_mine(core, seal)
            case SlotVoteRecord(view, value, proposed):
                state.restore_vote(view, value, proposed)
            case SlotPreparedRecord(certificate):
                state.set_prepared(certificate)
            case SlotChangeRecord(change):
                state.restore_change(change)
    # Others may already have computed the next epoch's start from this SEAL. An entry that this
    # member helped to commit now would be missing from it (epochs.md, Switching, step 2).
    if core.ending.seal is not None:
        core.phase.advance(Step.SEAL)


def begin(core: Core) -> None:
    """Continue in a sealed epoch after a restart: send the same votes again."""
    if not core.phase.sealed:
        return
    state = core.ending.slot
    if not slot.may_sign(core) or state.voted is None or state.voted[0] != state.view:
        return
    if state.change is not None:
        return  # it accepted a value in this view, and then asked for a later view
    # These are the votes that the disk shows, so they contradict nothing. The crash may have come
    # between writing and sending them, and the others may need them for a quorum.
    view, digest = state.voted
    slot.vote(core, "slot-prepare", view, digest)
    if state.prepared is not None and state.prepared.view == view:
        slot.vote(core, "slot-commit", view, digest)
    state.start_timer(core.now_ms)
