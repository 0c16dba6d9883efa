"""The state that only Raft has: its vote, its election timer, its campaign and its followers."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from dwcp.wire.chain import Certificate
from dwcp_replica.consensus.core import Core, Setup
from dwcp_replica.consensus.draw import Draw, draw_below
from dwcp_replica.consensus.effects import PanicReason, Record, TermRecord, ViewChangeReason
from dwcp_replica.consensus.log.chain import LogEntry, Point
from dwcp_replica.consensus.raft.progress import Progress
from dwcp_replica.consensus.raft.readmission import Readmission
from dwcp_runtime.wire.peer import Transfer, Vote, VoteRequest

CAUTIOUS_MS: Final = 10_000
"""After a quorum of cert-acks was late, every follower gets every certificate for this time."""


class Terms:
    """What this replica has promised for its term, and what it knows about the terms of others.

    Invariants:

    - `record` is on disk before its vote is sent, and there is one vote for each term. Otherwise a
      restarted member could help to elect two logs in one term (Ongaro 2014, section 3.8).
    - `reported` terms are unsigned. They never change this replica's own term, or one liar could
      depose every leader.
    """

    def __init__(self) -> None:
        self.record: TermRecord | None = None
        self.reported: dict[int, int] = {}
        """The term that each member says it is in."""
        self._postponed: dict[int, VoteRequest] = {}
        self._panics: set[tuple[int, PanicReason]] = set()

    def promise(self, term: int, vote: Vote | None) -> TermRecord:
        """Promise to sign nothing below `term`. The caller writes the returned record to disk."""
        self.record = TermRecord(term, vote)
        return self.record

    def restore(self, record: TermRecord) -> None:
        """Restore a promise from disk."""
        self.record = record

    def note_reported(self, member: int, term: int) -> None:
        """Keep the term that a member reports."""
        self.reported[member] = term

    def postpone(self, candidate: int, request: VoteRequest) -> None:
        """Keep a request for votes until the election certificates that it names have arrived."""
        self._postponed[candidate] = request

    def take_postponed(self) -> list[tuple[int, VoteRequest]]:
        """Return and remove the waiting requests, by candidate."""
        requests, self._postponed = self._postponed, {}
        return sorted(requests.items())

    def note_panic(self, term: int, reason: PanicReason) -> bool:
        """Note a PANIC. Returns True if it is the first one for this reason in this term."""
        is_first = (term, reason) not in self._panics
        self._panics.add((term, reason))
        return is_first


class ElectionTimer:
    """When this replica becomes a candidate.

    Invariant: each wait is random, so that members seldom begin their elections at the same time
    and depose each other (Ongaro 2014, section 3.4).
    """

    def __init__(self, draw: Draw | None) -> None:
        self._draw = draw
        self.begun_ms = 0
        """Since when this process has taken part in the epoch."""
        self.heard_ms: int | None = None
        """The time of the last message from the leader of the current term."""
        self.since_ms = 0
        self.patience_ms = 0
        """How long after `since_ms` this replica becomes a candidate if it hears no leader."""
        self.overdue_ms: int | None = None
        """When this replica becomes a candidate because the leader is up but not working."""
        self.has_resigned = False
        """True if the leader has said that it does not lead, and has sent no heartbeat since."""

    def begin(self, now_ms: int) -> None:
        """Note that this process begins to take part in the epoch."""
        self.begun_ms = now_ms

    def rearm(self, now_ms: int, least_ms: int) -> None:
        """Begin a new wait, of between `least_ms` and twice as long."""
        self.since_ms = now_ms
        self.patience_ms = least_ms + draw_below(self._draw, least_ms)

    def hear_leader(self, now_ms: int) -> None:
        """Begin the same wait again, because the leader is up."""
        self.heard_ms = self.since_ms = now_ms
        self.has_resigned = False

    def note_resignation(self) -> None:
        """Note that there is no point in waiting for the leader."""
        self.has_resigned = True

    def forget_leader(self) -> None:
        """Forget the leader of the term that has ended."""
        self.heard_ms = self.overdue_ms = None
        self.has_resigned = False

    def note_working(self) -> None:
        """Note that there is no reason to replace the leader."""
        self.overdue_ms = None

    def note_failing(self, now_ms: int, spread_ms: int) -> bool:
        """Note that the leader is up but not working. Returns True if an election is due.

        All members notice this at the same time, so each first waits for up to `spread_ms`.
        """
        if self.overdue_ms is None:
            self.overdue_ms = now_ms + draw_below(self._draw, spread_ms)
        if now_ms < self.overdue_ms:
            return False
        self.overdue_ms = now_ms + self.patience_ms
        return True


@dataclass(slots=True)
class Campaign:
    """This member's campaign for `term`, with a log that ends at `last`.

    During the pre-vote (`pre`), the keys of `grants` are the members that would vote for it.
    Afterwards, the values are the signatures of their votes.

    Invariant: pre-votes never count as votes. They are unsigned and promise nothing.
    """

    term: int
    last: Point
    reason: ViewChangeReason
    transfer: Transfer | None
    pre: bool = True
    grants: dict[int, bytes] = field(default_factory=dict)

    def add_pre_vote(self, member: int) -> None:
        """Count a member that would vote for this one."""
        assert self.pre, "the pre-vote is over"
        self.grants[member] = b""

    def begin_voting(self, mine: Vote) -> None:
        """End the pre-vote. Only this member's own vote counts so far."""
        self.pre = False
        self.grants = {mine.member: mine.sig}

    def add_vote(self, vote: Vote) -> None:
        """Count a verified vote for this term and log."""
        assert not self.pre, "votes follow the pre-vote"
        self.grants[vote.member] = vote.sig


@dataclass(slots=True)
class StagedEntries:
    """The entries with which the leader of `term` started, as far as they have arrived.

    They follow the entry `above`.

    Invariant: they stay beside the log until the term's first entry has arrived. A leader that
    stops halfway could otherwise make this replica drop entries that it has acknowledged.
    """

    term: int
    above: int
    entries: list[LogEntry] = field(default_factory=list)

    @property
    def bytes(self) -> int:
        """The total size of the bodies."""
        return sum(len(logged.entry.body) for logged in self.entries)

    def put(self, logged: LogEntry) -> None:
        """Add an entry. It replaces the staged ones from its index on."""
        self.entries[logged.header.index - 1 - self.above :] = [logged]


class Leadership:
    """What the leader knows about its followers, and what it still has to send them.

    Invariants:

    - `term` is 0 and there are no followers, unless this process has begun to lead that term. A
      restarted leader therefore never continues its term (epochs.md, Restart).
    - `beat` only grows, so the answer to an old heartbeat never confirms a later read.
    """

    def __init__(self) -> None:
        self.term = 0
        self.progress: dict[int, Progress] = {}
        self.answered_ms: dict[int, int] = {}
        """When each follower last answered in this term."""
        self.beat = 0
        """The number of the last heartbeat."""
        self.beat_ms = 0
        """When the next heartbeat is due."""
        self.unsent: list[Certificate] = []
        self._certified_ms = 0
        self.cautious_until_ms = 0
        """Until then, every follower gets every prepared certificate."""

    def begin(self, term: int, followers: Iterable[int], start: int, now_ms: int) -> None:
        """Begin to lead a term whose first entry is at `start`. A heartbeat is due at once."""
        self.term = term
        self.progress = {member: Progress(next=start) for member in followers}
        self.beat_ms = now_ms

    def stop(self) -> None:
        """Stop leading."""
        self.term = 0
        self.progress.clear()
        self.unsent.clear()

    def expect_answers(self, n: int, from_ms: int) -> None:
        """Count none of the `n` members as silent before `from_ms`."""
        self.answered_ms = dict.fromkeys(range(n), from_ms)

    def note_answer(self, follower: int, now_ms: int) -> None:
        """Note that a follower has answered in this term."""
        self.answered_ms[follower] = now_ms

    def announce(self, certificate: Certificate) -> None:
        """Send a new certificate with the next message."""
        self.unsent.append(certificate)

    def take_unsent(self) -> list[Certificate]:
        """Return the newest unsent certificate of each kind, and drop the others."""
        newest = {certificate.kind: certificate for certificate in self.unsent}
        self.unsent.clear()
        return list(newest.values())

    def expect_cert_acks(self, now_ms: int) -> None:
        """Begin to wait for the next quorum of cert-acks."""
        self._certified_ms = now_ms

    def postpone_beat(self, until_ms: int) -> None:
        """Leave out a round of heartbeats."""
        self.beat_ms = until_ms

    def next_beat(self, now_ms: int, every_ms: int, *, awaits_cert_acks: bool) -> None:
        """Begin a round of heartbeats.

        If cert-acks have been missing for a whole round, one of the followers that got the
        certificate is slow or lies. All followers then get the certificates for a while.
        """
        if awaits_cert_acks and self._certified_ms <= now_ms - every_ms:
            self.cautious_until_ms = now_ms + CAUTIOUS_MS
        self.beat += 1
        self.beat_ms = now_ms + every_ms


class LeaderTransfer:
    """The leader's attempt to hand over to another member (Ongaro 2014, section 3.10).

    Invariant: it has a deadline. The leader proposes nothing meanwhile, so a successor that never
    takes over would otherwise stop the cluster.
    """

    def __init__(self) -> None:
        self.to: int | None = None
        self.until_ms = 0
        self.is_sent = False
        """True if the successor was told since the last heartbeat."""

    def begin(self, to: int, until_ms: int) -> None:
        """Choose the successor."""
        self.to = to
        self.until_ms = until_ms

    def mark_sent(self) -> None:
        """Note that the successor was told to take over."""
        self.is_sent = True

    def repeat(self) -> None:
        """Tell the successor again, because the message may have been lost."""
        self.is_sent = False

    def end(self) -> None:
        """End the attempt, whether or not it has worked."""
        self.to = None


@dataclass(frozen=True, slots=True)
class PendingRead:
    """A read that waits until a quorum has answered the heartbeat `beat`."""

    token: bytes
    index: int
    beat: int


class PendingReads:
    """The reads that wait for the proof that this replica still leads (reads.py).

    Invariant: each read is returned exactly once, so that the shell gets one answer for it.
    """

    def __init__(self) -> None:
        self.waiting: list[PendingRead] = []

    def add(self, read: PendingRead) -> None:
        """Add a read."""
        self.waiting.append(read)

    def take_confirmed(self, beat: int) -> list[PendingRead]:
        """Return and remove the reads that a quorum's answers to this heartbeat confirm."""
        confirmed = [read for read in self.waiting if read.beat <= beat]
        self.waiting = [read for read in self.waiting if read.beat > beat]
        return confirmed

    def take_all(self) -> list[PendingRead]:
        """Return and remove all reads."""
        reads, self.waiting = self.waiting, []
        return reads


class RaftState:
    """Raft's parts. Only `terms.record` is stored on disk.

    Invariant: `campaign` and `staged` exist only on the way into a term. Both are dropped when the
    replica enters a term or moves to a later one.
    """

    def __init__(self, draw: Draw | None) -> None:
        self.terms = Terms()
        self.timer = ElectionTimer(draw)
        self.campaign: Campaign | None = None
        self.staged: StagedEntries | None = None
        self.leader = Leadership()
        self.transfer = LeaderTransfer()
        self.reads = PendingReads()
        self.readmission = Readmission()

    def begin_campaign(self, campaign: Campaign) -> None:
        """Collect pre-votes or votes for this campaign from now on."""
        self.campaign = campaign

    def end_campaign(self) -> None:
        """Stop collecting votes."""
        self.campaign = None

    def hear_leader(self, now_ms: int) -> None:
        """Note a message of the leader. It ends a campaign that its silence has caused."""
        self.timer.hear_leader(now_ms)
        # Otherwise the pre-votes of separate short silences would add up to a quorum.
        if self.campaign is not None and self.campaign.reason is ViewChangeReason.SILENT:
            self.campaign = None

    def stage(self, staged: StagedEntries) -> None:
        """Keep these entries until the term's first entry arrives."""
        self.staged = staged

    def drop_staged(self) -> None:
        """Drop the staged entries."""
        self.staged = None


class RaftCore(Core):
    """The core of an epoch in which Raft runs."""

    def __init__(self, setup: Setup, draw: Draw | None) -> None:
        super().__init__(setup)
        self.raft = RaftState(draw)

    def fail_reads(self) -> None:
        """Send the waiting reads through the log, because this replica no longer leads."""
        for read in self.raft.reads.take_all():
            self.out.answer_read(read.token, None)

    def replace_above(self, keep: int, entries: list[LogEntry]) -> None:
        """Also store the current term first, unless the disk shows that the old one is over."""
        record = self.raft.terms.record
        entered = self.view.election
        saved = max(record.term if record else 1, entered.view if entered else 1)
        # A follower moves to a new leader's term without a write, and a crash can cut a write after
        # any record. Back in the old term without the entries that it has acked there, it would ack
        # others at the same indexes and be convicted (epochs.md, On disk first). An entry of a
        # later term needs no such record, because a restart never goes below the log's last term.
        if entries and keep < self.log.last and entries[0].header.term <= saved < self.view.number:
            self.out.persist(self.raft.terms.promise(self.view.number, None))
        super().replace_above(keep, entries)

    def opposes(self, member: int, leader: int, *, with_echo: bool) -> bool:
        """Count a suspicion in any term, or a leader could escape it by starting a new one."""
        # The last status of a member that has crashed would otherwise count forever.
        recent_ms = self.now_ms - self.record.settings.request_timeout_ms
        is_heard = self.peers.heard_ms.get(member, 0) >= recent_ms
        return is_heard and super().opposes(member, leader, with_echo=with_echo)

    def protocol_records(self) -> list[Record]:
        """This replica's term and vote. Without them, a restart could vote twice in the term."""
        record = self.raft.terms.record
        return [] if record is None else [record]

    def restore_protocol_record(self, record: Record) -> None:
        """Restore this replica's term and vote."""
        if isinstance(record, TermRecord):
            self.raft.terms.restore(record)

    def end_epoch(self) -> None:
        """Fail the waiting reads. No follower answers the heartbeats of an ended epoch."""
        self.fail_reads()
