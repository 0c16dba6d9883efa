"""The role of a replica in a term: entering, leading and leaving it."""

from __future__ import annotations

from typing import Final

from dwcp.limits import Backoff
from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.consensus.effects import (
    EnteredRecord,
    Panicked,
    PanicReason,
    ViewEntered,
)
from dwcp_replica.consensus.epochs import epoch_switch
from dwcp_replica.consensus.log.chain import LogEntry, Point
from dwcp_replica.consensus.raft.state import RaftCore
from dwcp_replica.consensus.rules import election_store, peers
from dwcp_runtime.wire.peer import AnyElection

ELECTIONS_PER_TIMEOUT: Final = 8
ELECTION_MS_MIN: Final = 100
HEARTBEATS_PER_ELECTION: Final = 5
ELECTION_FACTOR_MAX: Final = 64


def election_ms(core: RaftCore) -> int:
    """The minimum time without a leader before members vote for another one."""
    return max(ELECTION_MS_MIN, core.record.settings.request_timeout_ms // ELECTIONS_PER_TIMEOUT)


def next_election_ms(core: RaftCore) -> int:
    """The same, doubled for each election that has failed."""
    first_ms = election_ms(core)
    return Backoff(first_ms, ELECTION_FACTOR_MAX * first_ms).wait_ms(core.timers.attempts)


def grace_ms(core: RaftCore) -> int:
    """How much longer than the election timeout the leader may be silent.

    The election timeout is short, so that a dead leader is replaced quickly. But a leader whose
    connection is open may only be busy, and a new one would have the same work. It gets a request
    timeout in all, as a PBFT primary does.
    """
    timer = core.raft.timer
    if timer.has_resigned:
        return 0
    if not core.is_leader_connected:
        return rested_ms(core, core.view.primary, timer.heard_ms or core.now_ms)
    # A candidate, or a first leader that is probably frozen, has not shown that it can lead.
    if not core.phase.active or (core.peers.is_leader_missing and timer.heard_ms is None):
        return core.timers.delay_ms
    return max(0, core.timers.timeout_ms() - election_ms(core))


def rested_ms(core: RaftCore, member: int, heard_ms: int) -> int:
    """The part of a disconnected member's silence since `heard_ms` that idleness explains.

    An idle leader leaves out heartbeats (`leader_role.rests`). The short timeouts therefore start
    one heartbeat before the connections closed. Otherwise they would be over before a reconnect.
    """
    skipped_ms = core.peers.closed_ms.get(member, 0) - beat_every_ms(core) - heard_ms
    return max(0, min(skipped_ms, core.timers.heartbeat_every_ms))


def beat_every_ms(core: RaftCore) -> int:
    """The maximum time between two messages of a leader, unless it rests."""
    return election_ms(core) // HEARTBEATS_PER_ELECTION


def rearm(core: RaftCore) -> None:
    """Restart the election timer, with a random time that doubles with each failed term."""
    # Randomness keeps members from running at the same moment and deposing each other (Ongaro 2014,
    # section 3.4). Doubling lets an election finish on a network that is slower than the timeout
    # (epochs.md, Liveness).
    core.raft.timer.rearm(core.now_ms, next_election_ms(core))


def leads(core: RaftCore) -> bool:
    """True if this replica leads the current term and may propose entries."""
    # Owning the term is not enough. This process must have begun to lead it, which a restarted
    # leader has not (epochs.md, Restart).
    return core.raft.leader.term == core.view.number and core.leads


def step_into(core: RaftCore, term: int) -> None:
    """Move to a higher term and forget everything about the old one."""
    core.move_to_view(term)
    stop_leading(core)
    core.raft.end_campaign()
    core.raft.drop_staged()
    core.raft.timer.forget_leader()


def stop_leading(core: RaftCore) -> None:
    """Stop leading. Reads that wait for a proof of leadership have to go through the log."""
    core.raft.leader.stop()
    core.raft.transfer.end()
    core.fail_reads()


def abstain(core: RaftCore) -> None:
    """Sign nothing more in the current term.

    This member has voted for entries that others replaced. If it voted for their replacements too,
    its two votes would convict it. The decision is stored on disk, so a restart cannot undo it.
    """
    sometimes("a member abstained from a term whose chain it had not voted for")
    step_into(core, core.view.number + 1)
    core.out.persist(core.raft.terms.promise(core.view.number, None))


def start_of_term(core: RaftCore, term: int) -> tuple[AnyElection | None, Point] | None:
    """The verified certificate of a term and where the term starts, or None."""
    if term == 1:  # the first term has no certificate except the epoch record
        record = core.record
        return None, Point(record.start_index, record.start_hash, 0)
    for election, start in core.elections.verified.values():
        if election.view == term:
            return election, start
    return None


def enter(core: RaftCore, election: AnyElection, start: Point, first: LogEntry | None) -> None:
    """Take part in a term. The log already contains the start of the term.

    `first` is the term's first entry. It is None if the log begins at a later checkpoint.
    """
    term = election.view
    if first is None:
        assert core.log.base.term == term, "a checkpoint of the term covers its start"
    else:
        assert core.log.hash_at(start.index) == start.hash, "the log is not the term's start"
        assert first.header.term == term, "the first entry is of the term"
    core.enter_view(election, start.index + 1)
    core.raft.end_campaign()
    core.raft.drop_staged()
    election_store.remember(core, election, start)
    # The certificate is on disk before the term's first entry. After a restart, this member must
    # still prove each term in its log, or others would refuse its SEAL and its requests for votes
    # (epochs.md, EC).
    election_store.save(core, election.digest())
    core.out.persist(EnteredRecord(term, election.digest()))
    if first is not None and core.log.hash_at(core.view.start) != first.hash:
        core.append(first.entry, first)
    rearm(core)
    core.raft.timer.hear_leader(core.now_ms)
    core.out.emit(ViewEntered(term, core.view.primary))
    peers.forward_waiting(core)


def panic(core: RaftCore, reason: PanicReason) -> None:
    """Ask for the epoch to end in PBFT. This is reported once per term."""
    if core.raft.terms.note_panic(core.view.number, reason):
        core.out.emit(Panicked(core.view.number, reason))
    epoch_switch.panic(core)
