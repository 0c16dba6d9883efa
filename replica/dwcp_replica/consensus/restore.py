"""Restores the engine from its records on disk after a restart.

The driver decides how the replica takes part again. In any case, it never continues to lead a view
or term in which it has proposed entries (epochs.md, Restart). If it had forgotten one of them, it
could sign another entry at the same index, and would be convicted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from dwcp.wire.chain import Certificate
from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.effects import (
    BaseRecord,
    BranchRecord,
    CertificateRecord,
    ElectionRecord,
    EnteredRecord,
    EntryRecord,
    EvidenceFound,
    EvidenceRecord,
    Record,
)
from dwcp_replica.consensus.log.chain import LogEntry, Point
from dwcp_replica.consensus.rules import evidence
from dwcp_replica.consensus.transfer import checkpoints, state_transfer
from dwcp_runtime.wire.log import Entry


@dataclass(frozen=True, slots=True)
class OwnState:
    """The state found on disk at the start, with its digest.

    `applied` is None if the state is incomplete because of an unfinished transfer.
    """

    applied: int | None
    digest: bytes


STARTING_TIMEOUTS = 2
"""After its own start, a replica waits this many timeouts longer for a primary."""


def replay(
    core: Core,
    records: Iterable[Record],
    resume: Callable[[Core, int], None],
    own: OwnState | None = None,
) -> None:
    """Restore the engine. The only output is the entries that must be executed again.

    `resume` is the function of the driver, and is called with the view that was entered last. `own`
    is the state that was found. Without it, all entries of the log are executed again.
    """
    entered = 1
    applied = core.record.start_index if own is None else own.applied
    finals: list[Certificate] = []
    for record in records:
        match record:
            case EntryRecord(entry):
                replay_entry(core, entry)
            case BaseRecord():
                replay_base(core, record, finals, applied)
            case CertificateRecord(certificate):
                replay_certificate(core, certificate, finals)
            case BranchRecord(entries):
                core.certificates.keep_branch(tuple(map(LogEntry.of, entries)))
            case ElectionRecord(election, index, hash_, term):
                core.elections.restore(election, Point(index, hash_, term))
            case EnteredRecord(view, digest, first):
                entered = view
                election, start = core.elections.verified[digest]
                core.view.restore_start(election, start.index + 1, first)
            case EvidenceRecord(proof):
                liar = evidence.proven_liar(core.membership, proof)
                assert liar is not None, "a kept proof holds"
                core.evidence.convict(EvidenceFound(liar, evidence.kind_of(proof), proof))
            case _:
                core.restore_protocol_record(record)
    resume(core, entered)
    resume_state(core, own)
    resume_log(core, finals)
    core.out.execute(core.out.take().apply)


def replay_entry(core: Core, entry: Entry) -> None:
    """Restore an entry. Ignore it if it is below the base or already in the log.

    A new log file repeats the entries. If a crash cut off some of them, the later entries from the
    old file must stay.
    """
    index = entry.header.index
    is_in_log = core.log.hash_at(index) == entry.header.hash()
    if index > core.log.base.index and not is_in_log:
        core.log.truncate(index - 1)
        core.log.append(LogEntry.of(entry))


def replay_base(
    core: Core, record: BaseRecord, finals: list[Certificate], applied: int | None
) -> None:
    """Restore the base of the log. Later entries stay if they are on the same chain.

    So do the entries that the state at `applied` still needs. After a power failure, the snapshot
    that belongs to this base may be missing.
    """
    point = Point(record.index, record.hash, record.term)
    if core.log.hash_at(point.index) == point.hash:
        if applied is None or not core.log.base.index <= applied < point.index:
            core.log.cut(point.index)
    else:
        core.log.restart(point, record.stamp_ms, record.body or None)
        core.certificates.keep_branch(())
    core.certificates.restore_final(point.index)
    if record.certificate is not None:
        replay_certificate(core, record.certificate, finals)


def replay_certificate(core: Core, certificate: Certificate, finals: list[Certificate]) -> None:
    """Restore a certificate."""
    if certificate.kind == "prepare":
        core.certificates.restore_highest_prepared(certificate)
    if core.membership.decides(certificate.kind):
        finals.append(certificate)
    if certificate.kind == "checkpoint":
        core.checkpoints.restore(certificate)


def resume_state(core: Core, own: OwnState | None) -> None:
    """Continue execution from the state that was found, if the log continues from there."""
    base = core.log.base.index
    applied = core.record.start_index if own is None else own.applied
    # A half-transferred state is unusable, and so is one from which entries are missing up to the
    # log's base. Executing on it would diverge from the other members, so a new one is fetched.
    if applied is None or not base <= applied <= core.log.last:
        core.execution.lose_state()
        applied = base
    elif own is not None and (
        applied % core.checkpoints.interval == 0 or applied in core.checkpoints.by_index
    ):
        core.checkpoints.add_my_state(applied, own.digest)
    core.execution.resume_at(applied)
    core.certificates.restore_final(applied)  # only final entries are executed


def resume_log(core: Core, finals: list[Certificate]) -> None:
    """Restore what is known to be final, and execute it again in order."""
    # These requests are in the log, and must not be proposed a second time.
    for logged in core.log.after(core.certificates.final):
        core.pool.proposed(logged.requests)
    for certificate in finals:
        header = certificate.header
        # A certificate proves a hash, and not an index. It must not make another entry final that
        # the log has at the same place.
        if core.log.hash_at(header.index) != header.hash():
            continue
        if header.index > core.certificates.final:
            core.set_final(certificate)
        elif certificate.kind == "commit" and header.index == core.certificates.final:
            # it was executed before, and is still needed for members that are behind
            core.certificates.restore_latest_final(certificate)
    core.emit_final()
    core.end_replay()


def begin(core: Core) -> None:
    """Start all timers at the first tick."""
    core.timers.start(core.now_ms)
    # It takes a while to connect to new processes, so don't count them as silent yet.
    patience_ms = STARTING_TIMEOUTS * core.record.settings.request_timeout_ms
    core.peers.expect_all(core.now_ms + patience_ms)
    if (
        core.execution.stateless
        and core.checkpoints.stable is not None
        and core.execution.shows_state
    ):
        state_transfer.begin_at_stable(core)
    elif (state := core.checkpoints.my_states.get(core.execution.applied)) is not None:
        # The vote may not have been sent before the restart, and the others may need it.
        checkpoints.vote(core, core.execution.applied, state)
