"""Deletes data that a stable checkpoint makes unnecessary (Castro and Liskov 1999, section 4.3).

Votes below the checkpoint are deleted at once. Entries are deleted once the state is saved as well,
except one interval of them, for members that are slightly behind. `durable` writes the rest of the
engine's state as a few records. A new log file can then begin with them, and older files can be
removed.

A prepared certificate may be deleted only if a checkpoint covers it, and an election certificate
only after the last entry of its term (epochs.md, Checkpoints). Headers and certificates that are
removed from the log move to the archive (durable/archive.py), as evidence.
"""

from __future__ import annotations

from typing import Final

from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.effects import (
    BaseRecord,
    BranchRecord,
    CertificateRecord,
    ElectionRecord,
    EnteredRecord,
    EntryRecord,
    EvidenceRecord,
    Record,
)

KEPT_BYTES_MAX: Final = 32 * 1024 * 1024
"""The maximum size of old bodies that are kept for members that are slightly behind."""
BEHIND_WINDOWS_MAX: Final = 4
"""If the state is this many windows behind the log, fetching it is faster than executing."""


def is_far_behind(core: Core) -> bool:
    """True if execution, or a state transfer, cannot keep up with the other members."""
    return core.log.last - state_index(core) > BEHIND_WINDOWS_MAX * core.checkpoints.window


def state_index(core: Core) -> int:
    """The index of the state, or the one that it will have after the current transfer."""
    transfer = core.execution.transfer
    return core.execution.applied if transfer is None else transfer.index


def collect(core: Core) -> None:
    """Delete entries from the start of the log that are no longer needed."""
    # Both must cover an entry. Until the checkpoint is stable, a VIEW-CHANGE or SEAL has to show
    # the entry (Castro and Liskov 1999, §4.3). Until the state is saved, a restart has to execute
    # it again.
    floor = min(
        core.checkpoints.low,
        core.execution.saved if core.execution.transfer is None else core.execution.transfer.index,
    )
    if not core.checkpoints.begin_collection(core.log.base.index, floor):
        return  # nothing has changed since the last call
    base = core.log.base.index
    interval = core.checkpoints.interval
    by_size = core.log.reach_back(floor, KEPT_BYTES_MAX)
    index = max(by_size, floor - interval)
    if index - base < interval and by_size == base:
        return
    core.log.cut(index)
    core.checkpoints.forget_below(index)
    core.elections.forget_before(core.log.base, core.view.election)


def durable(core: Core, saved: int = 0) -> list[Record]:
    """All records that a restart from the state at `saved` needs. They replace all earlier ones."""
    # Large entries below the saved state are not worth the room for a second copy.
    floor = min(saved, core.checkpoints.low)
    base = core.log.point(core.log.reach_back(floor, core.checkpoints.interval_bytes))
    records: list[Record] = [
        BaseRecord(
            base.index,
            base.hash,
            base.term,
            core.log.stamp_at(base.index),
            core.checkpoints.by_index.get(base.index),
            core.log.body_at(base.index) or b"",
        )
    ]
    # Without these, nobody could verify the terms in this replica's log (epochs.md, EC).
    for digest, (certificate, start) in core.elections.verified.items():
        if digest in core.elections.saved:
            records.append(ElectionRecord(certificate, start.index, start.hash, start.term))
    if (election := core.view.election) is not None:
        records.append(EnteredRecord(election.view, election.digest(), core.view.first))
    records += [EntryRecord(logged.entry) for logged in core.log.after(base.index)]
    records += [
        CertificateRecord(core.checkpoints.by_index[index])
        for index in sorted(core.checkpoints.by_index)
        if index >= base.index
    ]
    if core.certificates.latest_final is not None:
        records.append(CertificateRecord(core.certificates.latest_final))
    # This replica's COMMITs promised to show the certificate and its chain to every later view. If
    # it were lost with the old file, a final entry could be lost too (epochs.md, On disk first).
    if core.certificates.highest_prepared is not None:
        records.append(CertificateRecord(core.certificates.highest_prepared))
    if core.certificates.branch:
        records.append(BranchRecord(tuple(logged.entry for logged in core.certificates.branch)))
    # Without its VIEW-CHANGE or Raft vote, a restarted replica could vote in a view that it has
    # left, or twice in one term.
    records += core.protocol_records()
    records += [
        EvidenceRecord(core.evidence.convicted[member].evidence)
        for member in sorted(core.evidence.convicted)
    ]
    return records
