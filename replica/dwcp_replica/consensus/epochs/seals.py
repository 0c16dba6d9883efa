"""SEALs: each member's statement of its log at the end of an epoch (epochs.md, Switching, step 2).

A SEAL contains the same fields as a VIEW-CHANGE, except the view, and the trigger that ended the
epoch. A member writes it to disk before sending it, and from then on repeats the same bytes.
"""

from __future__ import annotations

from typing import Final

import msgspec

from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.effects import EpochSealed, SealedRecord
from dwcp_replica.consensus.log.certificates import Membership
from dwcp_replica.consensus.log.elections import (
    InvalidError,
    MissingElectionsError,
    Starts,
    is_too_long,
    refs_for,
    shown_statement,
)
from dwcp_replica.consensus.log.recover_rule import Statement
from dwcp_replica.consensus.rules import election_store, triggers
from dwcp_replica.consensus.rules.statements import shown_certificate
from dwcp_replica.consensus.state.phase import Step
from dwcp_runtime.wire.epochs import Panics, Seal, SwitchProof, Trigger
from dwcp_runtime.wire.log import decode_batch
from dwcp_runtime.wire.switch import RequestedSwitch

ANY_TERM: Final = 2**63
"""Higher than every term. A SEAL may show entries of any term."""


def seal_epoch(core: Core, trigger: Trigger) -> None:
    """End the epoch on this replica: forward the trigger, then store and send the SEAL.

    A mute replica signs no SEAL and only stops taking part in the log. If this replica lacks a
    checkpoint that it needs, it waits until it has fetched it: the SEAL can never change, and
    others would refuse one that shows too many entries. The trigger is repeated in the meantime.
    """
    # A member seals an epoch once. A second SEAL could show another log than the first.
    if core.phase.sealed or core.phase.halted is not None or lacks_checkpoint(core):
        return
    # Voting stops before the log is stated. An ack or cert-ack after the SEAL could commit an entry
    # that no SEAL shows, and the next epoch would start without it (epochs.md, Switching, step 2).
    core.leave_view()
    core.forget_votes()
    # The trigger is passed on, or this member could be the only one that ever seals.
    core.out.broadcast(trigger)
    # A mute replica's log may lack entries that it has acked. Its SEAL would hide them, like a
    # liar's (epochs.md, Damaged tail).
    if core.mute is None:
        seal = my_seal(core, trigger)
        # other members will ask for the certificates that the SEAL names
        for ref in seal.elections:
            election_store.save(core, ref.digest)
        core.ending.set_my_seal(seal)
        # On disk before it is sent: a member that forgot its SEAL in a crash would vote in the
        # epoch again (epochs.md, On disk first).
        core.out.persist(SealedRecord(seal))
        core.out.broadcast(seal)
        keep_mine(core, seal)
    core.phase.advance(Step.SEAL)
    core.out.emit(EpochSealed(core.record.epoch, kind_of(trigger)))


def lacks_checkpoint(core: Core) -> bool:
    """True if the log has more entries above the stable checkpoint than a SEAL may show."""
    base = core.checkpoints.stable_point or core.log.base
    log = [logged.header for logged in core.log.after(core.checkpoints.low)]
    _, branch = shown_certificate(core, core.checkpoints.low)
    too_long = any(is_too_long(core.record, base, headers) for headers in (log, branch))
    return too_long and core.mute is None


def kind_of(trigger: Trigger) -> str:
    """The kind of a trigger, as a word for logs and metrics."""
    match trigger:
        case Panics():
            return "panic"
        case SwitchProof():
            switch = decode_batch(trigger.entry.body).switch
            requests = switch.requests if isinstance(switch, RequestedSwitch) else ()
            return "evidence" if requests and all(r.frees_evidence for r in requests) else "switch"
    return "equivocation"


def my_seal(core: Core, trigger: Trigger) -> Seal:
    """Create and sign this member's SEAL."""
    low = core.checkpoints.low
    log = tuple(logged.header for logged in core.log.after(low))
    # If a leader signed two logs in one term, only the prepared certificate tells `recover` which
    # one may be final. It comes with its own branch, because this log may have left it (epochs.md,
    # Recover).
    prepared, branch = shown_certificate(core, low)
    base_term = core.checkpoints.stable_point.term if core.checkpoints.stable_point else 0
    refs = {
        *refs_for(log, core.elections.verified, base_term),
        *refs_for(branch, core.elections.verified, base_term),
    }
    seal = Seal(
        epoch=core.record.epoch,
        checkpoint=core.checkpoints.stable,
        log=log,
        prepared=prepared,
        branch=branch,
        elections=tuple(sorted(refs, key=lambda ref: (ref.term, ref.digest))),
        trigger=trigger,
        member=core.me,
        sig=bytes(64),
    )
    sig = core.sign(seal.signing_bytes(core.membership.scope))
    return msgspec.structs.replace(seal, sig=sig)


def statement_of(membership: Membership, seal: Seal, starts: Starts) -> Statement:
    """Check all signatures of a SEAL and its trigger, and return the log that it states.

    Raises InvalidError, or MissingElectionsError if election certificates have to be fetched first.
    """
    # Honest members seal when they see a valid SEAL, so one without a proven trigger would let a
    # single liar end the epoch. The trigger also decides whether PBFT runs next.
    if not triggers.is_valid(membership, seal.trigger):
        raise InvalidError("trigger")
    # An unchecked log could claim a high term or more entries, win in `recover`, and replace
    # committed entries with invented ones (epochs.md, What breaks without each rule).
    return shown_statement(membership, seal, ANY_TERM, starts)


def take(core: Core, sender: int, seal: Seal) -> bool:
    """Check a member's SEAL and store it. Returns True if it is the member's first."""
    ending = core.ending
    # One SEAL for each member, or a liar could make up a quorum alone.
    if seal.member in ending.seals:
        return False
    try:
        statement = statement_of(core.membership, seal, core.elections.verified)
    except InvalidError as invalid:
        core.out.refuse(sender, seal, str(invalid))
        return False
    except MissingElectionsError as missing:
        # Only members' SEALs wait, one of each, so that the memory for them is limited.
        if core.membership.key(seal.member) is not None:
            ending.postpone(seal)
        election_store.ask(core, sender, missing)
        return False
    ending.add_seal(seal, statement)
    return True


def keep_mine(core: Core, seal: Seal) -> None:
    """Store this member's own SEAL. If it is not valid, there is a bug here.

    An election certificate may be missing if the member that sent final entries left it out. It is
    fetched then.
    """
    try:
        core.ending.add_seal(seal, statement_of(core.membership, seal, core.elections.verified))
    except InvalidError as wrong:
        raise AssertionError(f"my own SEAL does not hold: {wrong}") from wrong
    except MissingElectionsError as missing:
        core.ending.postpone(seal)
        election_store.ask(core, core.me, missing)
