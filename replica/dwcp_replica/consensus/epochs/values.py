"""The values that the slot decides on: a record, with the quorum of SEALs from which it follows.

A value is valid only if all its SEALs are valid, if the record is the one that follows from them,
and if this member has the bodies of all entries up to the start (epochs.md, Switching, step 3).
"""

from __future__ import annotations

from dataclasses import dataclass

from dwcp.wire.chain import EntryHeader
from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.epochs import records, seals
from dwcp_replica.consensus.log.chain import LogBranch
from dwcp_replica.consensus.log.elections import InvalidError, MissingElectionsError
from dwcp_replica.consensus.log.recover_rule import Statement, UnsafeStartError, recover
from dwcp_replica.consensus.rules import adoption, election_store, triggers
from dwcp_runtime.wire.epochs import Seal, SlotValue
from dwcp_runtime.wire.switch import Switch


@dataclass(frozen=True, slots=True)
class Waiting:
    """Something is still being fetched. `headers` are those of entries whose body is missing."""

    headers: tuple[EntryHeader, ...] = ()


@dataclass(frozen=True, slots=True)
class Invalid:
    """The SEALs or the record are not valid. `reason` is a fixed word."""

    reason: str
    header: EntryHeader | None = None


def value_of(core: Core, shown: tuple[Seal, ...], ask: int) -> SlotValue | Waiting | Invalid:
    """Compute the value that follows from a quorum of SEALs. Asks member `ask` for missing data."""
    members = [seal.member for seal in shown]
    # A quorum of different members includes an honest one from every quorum that acked or
    # cert-acked an entry. With one SEAL fewer, all of them could lack a final entry (epochs.md,
    # Recover).
    if len(members) != core.q or members != sorted(set(members)):
        return Invalid("quorum")
    statements = _statements(core, shown, ask)
    if isinstance(statements, Waiting | Invalid):
        return statements
    try:
        start = recover(statements)
    except UnsafeStartError as unsafe:
        core.halt(str(unsafe))
        return Invalid("unsafe")
    final = core.certificates.final
    # With at most f liars, every quorum of SEALs leads to a log with all final entries. If this one
    # does not, signing it would undo executed writes, so the member stops (epochs.md, Execution).
    if not start.contains(core.log.point(final)):
        core.halt(f"the start of the next epoch lacks entry {final}, which is final here")
        return Invalid("unsafe")
    # SEALs show only headers. Everything up to the start becomes final, so an entry whose body
    # nobody has would stop execution forever, and one with forged requests would be executed
    # (epochs.md, Switching, step 3).
    collected = adoption.collect(core, start)
    match collected:
        case adoption.MissingEntries(headers):
            adoption.ask_bodies(core, ask, headers)
            return Waiting(headers)
        case adoption.InvalidEntry(header):
            return Invalid("invalid-entry", header)
    switch = first_switch(core, start, collected)
    record = records.next_record(core.membership, shown, statements, start, switch)
    core.ending.slot.keep_start(record.hash(), collected.entries)
    return SlotValue(record, shown)


def _statements(
    core: Core, shown: tuple[Seal, ...], ask: int
) -> list[Statement] | Waiting | Invalid:
    statements = []
    for seal in shown:
        # Only the very same SEAL skips the check. A liar can send different SEALs to different
        # members.
        if core.ending.seals.get(seal.member) == seal:
            statements.append(core.ending.statements[seal.member])
            continue
        try:
            statements.append(seals.statement_of(core.membership, seal, core.elections.verified))
        except InvalidError as invalid:
            return Invalid(str(invalid))
        except MissingElectionsError as missing:
            election_store.ask(core, ask, missing)
            return Waiting()
    return statements


def first_switch(core: Core, start: LogBranch, collected: adoption.Collected) -> Switch | None:
    """The first valid SWITCH of the epoch in the recovered log. Later ones have no effect."""
    # Everybody must compute the same record. A SWITCH that is only in this member's log, and not in
    # the recovered one, therefore does not count (epochs.md, Switching, step 4).
    in_log = (
        core.log.at(index) for index in core.log.switches if _is_recovered(core, start, index)
    )
    for logged in (*in_log, *collected.entries):
        switch = None if logged is None else logged.switch
        if switch is not None and triggers.switch_fault(core.membership, switch) is None:
            return switch
    return None


def _is_recovered(core: Core, start: LogBranch, index: int) -> bool:
    """True if this member's entry at `index` is part of the recovered log."""
    if index <= start.base.index:
        return True
    return core.log.hash_at(index) == start.hash_at(index)
