"""Takes a replica from one epoch to the next. Each epoch has its own `Core`.

    core of e, sealed --record e+1--> core of e+1, waiting for the start state
                                        --everything up to the start is here--> takes part

Some things are carried over: the records and entries of ended epochs, the waiting requests, proofs
that members lied, and the clock. A replica that is not a member in the new record continues as an
outsider, which only learns.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dwcp.wire.constants import INHERITED_MS
from dwcp.wire.epoch_chain import CertifiedRecord, successor_fault
from dwcp.wire.signing import Signer
from dwcp_replica.consensus.core import Core, Setup
from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.consensus.effects import (
    EpochBegun,
    EpochEntered,
    Unmuted,
)
from dwcp_replica.consensus.epochs.keyring import ERASED, ErasedKey, Keys
from dwcp_replica.consensus.epochs.mute import MuteState
from dwcp_replica.consensus.epochs.past_epochs import PastEpochs, start_point
from dwcp_replica.consensus.log.request_pool import RequestPool
from dwcp_replica.consensus.state.output import StepOutput
from dwcp_replica.consensus.state.phase import Step
from dwcp_replica.consensus.state_tree import StateTree

OUTSIDER: Final = "no member of this epoch"
NOBODY: Final = -1
"""The member number of a replica that is not a member."""


def first_setup(
    past: PastEpochs,
    me: int | None,
    signer: Signer,
    mute_state: MuteState,
    state: StateTree | None,
    pool: RequestPool,
) -> Setup:
    """What the core of the first epoch is made from."""
    return Setup(
        genesis=past.record,
        record=past.record,
        me=NOBODY if me is None else me,
        signer=signer,
        verifier=past.verifier,
        mute=OUTSIDER if me is None else _mute(signer, mute_state),
        pool=pool,
        out=StepOutput(),
        state=state,
    )


def _mute(signer: Signer, mute_state: MuteState) -> str | None:
    return ERASED if isinstance(signer, ErasedKey) else mute_state.reason


def fault(core: Core, past: PastEpochs, certified: CertifiedRecord) -> str | None:
    """Check a later record against the current one. Returns None if it is valid."""
    # A record counts only if a quorum of the previous epoch has certified it. Anybody could
    # otherwise announce an epoch with members of their choice (epochs.md, Changing members).
    return successor_fault(past.chain.genesis, core.record, certified, past.verifier)


def adopt_start(core: Core, certified: CertifiedRecord) -> None:
    """Replace the end of the old log by the decided start, as far as the entries are here.

    Final entries never change. If the decided start does not contain them, this replica halts.
    """
    record = certified.record
    for entries in core.ending.slot.starts.values():
        if entries and (entries[-1].header.index, entries[-1].hash) == (
            record.start_index,
            record.start_hash,
        ):
            keep = entries[0].header.index - 1
            # The entries were collected earlier, and catch-up may have changed the log below them
            # since.
            if core.log.hash_at(keep) != entries[0].header.prev:
                continue
            # catch-up may have made some of these entries final in the meantime
            keep, missing = core.log.skip_known(keep, entries)
            if missing and keep >= core.certificates.final:
                sometimes("an epoch's decided start replaced the end of a log")
                core.replace_above(keep, missing)
    start_hash = core.log.hash_at(record.start_index)
    final = core.certificates.final
    # This member may have executed these entries and answered clients. A start without them means
    # that more than f members lied (epochs.md, Execution).
    if record.start_index < final or (
        record.start_index == final and start_hash != record.start_hash
    ):
        core.halt(f"the start of epoch {record.epoch} lacks entry {final}, which is final here")
        return
    # Entries after the start are not part of the history, even if this member has acked them.
    if start_hash == record.start_hash:
        core.truncate(record.start_index)
    core.save_final()


def succeed(
    core: Core,
    past: PastEpochs,
    certified: CertifiedRecord,
    mute_state: MuteState,
    keys: Keys,
    create: Callable[[Setup], Core],
) -> Core:
    """Create the core of the next epoch. Its log begins when the history is complete."""
    record = certified.record
    if past.chain.current.epoch < record.epoch:
        # The record is on disk before anything is signed under it. After a crash, this member would
        # otherwise be back in the old epoch, with votes of an epoch that it does not know
        # (epochs.md, On disk first).
        core.out.persist(EpochBegun(certified))
        past.end(core, certified)
    signer, me = keys.of(record)
    mute = OUTSIDER if me is None else _mute(signer, mute_state)
    # The next epoch that this replica learns of is not enough. It may have voted there before it
    # lost its log, so the epoch must be above E (epochs.md, Damaged tail).
    unmuted = mute is not None and me is not None and mute_state.may_sign_in(record.epoch)
    if unmuted:
        mute_state.end()
        mute = None
    core.end_epoch()
    new = create(
        Setup(
            genesis=past.chain.genesis,
            record=record,
            me=NOBODY if me is None else me,
            signer=signer,
            verifier=past.verifier,
            mute=mute,
            pool=core.pool,
            out=core.out,
            state=core.execution.tree,
        )
    )
    _carry_over(core, new)
    new.out.emit(EpochEntered(certified, me))
    if unmuted:
        new.out.emit(Unmuted(record.epoch))
    return new


def _carry_over(old: Core, new: Core) -> None:
    """Carry over what outlives an epoch. Requests after its last entry can be proposed again."""
    new.set_time(old.now_ms, old.clock.wall_ms)
    # A replica that is far behind has listened to former members, of which more than f may lie.
    new.clock.start(min(old.clock.ms, old.log.stamp_ms + INHERITED_MS))
    new.execution.inherit(old.execution)
    new.evidence.inherit(old.evidence, lambda member: _number_in(new, old, member))
    for logged in old.log.after(min(new.record.start_index, old.log.last)):
        new.pool.dropped(logged.requests)
    new.timers.start(old.now_ms)
    new.peers.expect_all(old.now_ms + new.record.settings.request_timeout_ms)
    # A member that was down still is, and its views are skipped.
    for member in range(new.n):
        if member != new.view.primary and (before := _number_in(old, new, member)) is not None:
            new.peers.hear(member, old.peers.heard_ms.get(before, 0))
    _expect_leader(old, new)


def _expect_leader(old: Core, new: Core) -> None:
    """Wait a shorter time for a first leader that has not sealed the old epoch.

    It is probably down. A member that is up sends its status with every heartbeat.
    """
    leader = _number_in(old, new, new.view.primary)
    sealed = old.ending.seals
    if leader is None or leader in (old.me, *sealed) or len(sealed) < old.q:
        return
    heartbeat_ms = old.timers.heartbeat_every_ms
    # Without a status, `heard_ms` only shows the patience that members get when an epoch begins.
    last_ms = 0
    if leader in old.peers.statuses:
        last_ms = min(old.peers.heard_ms.get(leader, 0), old.now_ms)
    until_ms = max(old.now_ms + old.timers.silent_wait_ms, last_ms + 3 * heartbeat_ms // 2)
    new.peers.miss_leader(new.view.primary, until_ms + old.timers.delay_ms)


def _number_in(new: Core, old: Core, member: int) -> int | None:
    """A member's number in another record.

    Names are never reused, so they identify it after a change of keys.
    """
    former = old.record.members[member]
    number = new.record.member_with(former.identity)
    return new.record.member_named(former.name) if number is None else number


def begin(core: Core, past: PastEpochs) -> bool:
    """Begin the epoch once all earlier entries and the state are here.

    Returns True if it begins now.

    A member that voted without the state would help to commit entries that only others can execute
    (epochs.md, Changing members).
    """
    if core.phase.waiting and core.log.base.index > core.record.start_index:
        sometimes("a checkpoint of the present epoch stood for all before it")
        past.skip()  # a stable checkpoint of this epoch replaces everything before it
    elif core.phase.waiting and past.is_complete and core.execution.has_state:
        core.log.restart(start_point(past.record), past.history.stamp_ms, None)
    else:
        return False
    core.phase.advance(Step.BEGIN)
    core.timers.restart(core.now_ms)
    return True
