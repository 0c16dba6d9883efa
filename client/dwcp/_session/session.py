"""A client session: operations in, signed envelopes out; replies in, verified answers out.

    submit ──> waiting ──fold──> in flight ──f+1 matching──> Answered
                  │                  ├──d+1 rejected, never executed──> Declined
                  │                  └──d+1 rejected otherwise──> Unknown, session given up
                  └──cancel──> gone, never sent

An envelope is (session, sequence, acked, operations), signed once. It is repeated byte for byte
until its outcome is known, so that replicas execute it at most once. What was sent is never put
into another envelope, except for operations that the replicas have deferred, those that an evicted
session has never executed, and reads whose answer was lost and that no replica keeps any more.
`acked` is the highest sequence number below which every outcome is known.

An operation leaves at once when no envelope is out. While one is, operations gather and share the
next envelope and its signature (request_pacer.py); send_window.py limits how many. Envelopes of
one session may be executed in any order: a caller that needs one operation after another waits for
the first.

An envelope goes to the believed primary first; every replica answers the connection of the
session. After a time-out or a refusal it goes to all, so that backups watch the primary. Some go
to all at once, so that backups also notice a slow primary (request_sampler.py). The believed
primary is that of the (f+1)-th highest view seen: at least one honest replica has reached it.

A large envelope gets more time, and travels once on a connection. It is repeated only if the member
refused it, if its reply was unusable, or if even the slowest link must have delivered it. A small
envelope keeps its short time-out, so it overtakes large ones through the other members.
Large results come from one member, and as hashes from the others (large_reply.py).

A session is opened through the log when there is something to send; after a long idle time, or
when replicas reject it, the next one is opened. Opening is harmless to repeat: a nonce
opens at most one session. The next one is also opened if a lease renewal would have to wait for a
late answer, because the sequence numbers are `Limits.window` ahead of it.

A session belongs to one key. When that key ends, no member reports the outcomes of its envelopes
any more. Their writes end as Unknown, because a copy with the next key could be executed too.

Once an answer proves that the cluster's history went back (history_guard.py), `poll` gives no
output any more, not even that answer. The shell then fails all calls.

Sans-IO: time and randomness come in as arguments, so that a simulator may drive it.
After any input the shell calls `open` if `wants_session` says so, and then `poll`.

Reads may skip the log: `Reads` (reads.py) handles them, and returns those that need the log after
all.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

import msgspec

from dwcp._session.in_flight import (
    INDETERMINATE,
    NEVER_EXECUTED,
    InFlight,
    Output,
    declined,
    ended,
    share_out,
)
from dwcp._session.large_reply import LargeReply
from dwcp._session.operation_queue import Group, Limits, OperationQueue, group_of, shed, users_of
from dwcp._session.outcomes import Broken, Declined, TicketOutcome, TicketProgress, Unknown
from dwcp._session.reads import Reads
from dwcp._session.reply_checker import (
    Answer,
    Collector,
    Lie,
    Rejection,
    ReplicaMessage,
    ReplyChecker,
    SettledRequests,
    results_of,
)
from dwcp._session.request_pacer import FULL_ENVELOPE, RequestPacer
from dwcp._session.request_sampler import SAMPLE_BYTES_MAX, RequestSampler
from dwcp._session.sources import Sources
from dwcp.errors import Busy
from dwcp.limits import Backoff, Owner, transfer_ms
from dwcp.wire.codes import ANSWER_DROPPED, SESSION_EVICTED
from dwcp.wire.committed_reply import Committed
from dwcp.wire.envelope import (
    LARGE_REPLY_BYTES,
    Envelope,
    ReleaseReply,
    Reply,
    ReplyHash,
    envelope_signing_bytes,
)
from dwcp.wire.epoch_chain import CertifiedRecord
from dwcp.wire.operations import (
    CloseSession,
    EnvelopeFailure,
    OpenSession,
    Operation,
    Result,
    SessionOpened,
    TxnRequest,
    reads_only,
    writes,
)
from dwcp.wire.query import QueryReply
from dwcp.wire.quorum import agreed_highest
from dwcp.wire.receipt import make_receipt
from dwcp.wire.records import EpochRecord
from dwcp.wire.signing import Signer, Verifier

OPEN_ATTEMPTS_MAX: Final = 3
REOPEN: Final = Backoff(100, 1000)
BUSY_MS_MAX: Final = 2000

_CARRY_VIEW: Final = (Reply, Committed, QueryReply)
_Operations = tuple[Operation, ...] | tuple[msgspec.Raw, ...]
"""The operations of an envelope, as objects or already encoded."""


class SessionCore:
    """The state of one client. It has one session at a time, and opens a new one when needed.

    `seed` is 16 random bytes for the nonces of queries. Without it, all reads go through the log.
    """

    def __init__(
        self,
        genesis: EpochRecord,
        signer: Signer,
        verifier: Verifier,
        limits: Limits | None = None,
        seed: bytes | None = None,
    ) -> None:
        self.limits = limits or Limits()
        self.large_reply_bytes = LARGE_REPLY_BYTES
        self.lies: dict[int, Lie] = {}
        self.refused: Counter[str] = Counter()
        self._genesis = genesis
        self._genesis_hash = genesis.hash()
        self._signer = signer
        self.checker = ReplyChecker(genesis, verifier)
        self._waiting = OperationQueue(self.limits)
        self.check_room = self._waiting.check_room
        self.sources = Sources(self.limits)
        self.reads: Reads | None = None
        if seed is not None:
            self.reads = Reads(genesis, signer, self.checker, self.sources, seed)
        self._out = Output()
        self._next_ticket = 1
        self._session: int | None = None
        self._sequence = self.envelopes = 0
        self._acked = 0
        self._settled: set[int] = set()
        self._last_used_ms = self._now_ms = 0
        self._open_attempts = 0
        self._reopen_at_ms: int | None = None
        self._session_wanted_ms: int | None = None
        self._in_flight: dict[bytes, InFlight] = {}
        self._pacer = RequestPacer(self.limits.apart_ms, FULL_ENVELOPE)
        self._retry = Backoff(self.limits.retry_ms, self.limits.retry_ms_max)
        self._sampler = RequestSampler()
        self._last_primary = -1
        """The primary that got the newest envelope first."""
        self._history = SettledRequests()
        self._connected: set[int] = set()
        self._views: dict[int, tuple[int, int]] = {}
        self._stamps_ms: dict[int, int] = {}

    # --- what the shell asks ---------------------------------------------------------------

    @property
    def view(self) -> int:
        """The current epoch's view, as the members' replies have named it."""
        checker = self.checker
        seen = [self._views.get(member, (0, 1)) for member in checker.current]
        # The (f+1)-th highest view: f liars could name any view to attract our requests.
        epoch, view = agreed_highest(seen, checker.f, (0, 1))
        return max(view, 1) if epoch == checker.records.current.epoch else 1

    @property
    def primary(self) -> int:
        """The member that is believed to lead."""
        return self.checker.current[self.checker.records.current.primary(self.view)]

    def learn(self, certified: Sequence[CertifiedRecord], now_ms: int) -> str | None:
        """Follow epochs, or return why a record is invalid. Pending requests are resent to all."""
        before = self.checker.epoch
        for item in self._in_flight.values():
            if item.session and item.groups[0].wants_receipt:  # the chain may now drop records
                item.records |= {one.record.epoch: one for one in self.checker.records.certified}
        fault = self.checker.learn(certified)
        if self.checker.epoch > before:
            for item in self._in_flight.values():
                self._resend(item, now_ms)
        return fault

    @property
    def stamp_ms(self) -> int:
        """A recent agreed time: the (f+1)-th highest that members have named.

        An honest member has reached it, and f liars cannot hold it back.
        """
        named = (self._stamps_ms.get(one, 0) for one in self.checker.current)
        return agreed_highest(named, self.checker.f, 0)

    @property
    def session(self) -> int | None:
        """The number of the open session, if there is one."""
        return self._session

    @property
    def idle(self) -> bool:
        """True if no operation is queued or in flight."""
        reading = self.reads is not None and not self.reads.idle
        return not self._waiting.groups and not self._in_flight and not reading

    def wants_session(self, now_ms: int) -> bool:
        """True if `open` must be called before queued operations can be sent."""
        return (
            bool(self._waiting.groups)
            and bool(self._connected)  # members name the agreed time when they connect
            and not self._usable(now_ms)
            and not any(item.session == 0 for item in self._in_flight.values())
            and (self._reopen_at_ms is None or now_ms >= self._reopen_at_ms)
        )

    def deadline_ms(self) -> int | None:
        """The time at which the next `tick` matters."""
        times = [item.due_ms for item in self._in_flight.values()]
        if self._waiting.groups and self._connected and self._reopen_at_ms is not None:
            times.append(self._reopen_at_ms)
        if self._session_wanted_ms is not None:
            times.append(self._session_wanted_ms)
        if self._has_room() and self._session is not None:
            times.append(self._pacer.due_ms(*self._waiting.load))
        if self.reads is not None and (read_ms := self.reads.deadline_ms()) is not None:
            times.append(read_ms)
        return min(times, default=None)

    def progress(self, ticket: int) -> TicketProgress:
        """The progress of a ticket that has no outcome yet."""
        if self.reads is not None and (progress := self.reads.progress(ticket)) is not None:
            return progress
        needed = self.checker.needed
        if ticket in self._waiting.groups:
            return TicketProgress(sent=False, needed=needed)
        for item in self._in_flight.values():
            for group in item.groups:
                if group.ticket == ticket:
                    return item.progress(group, needed)
        return TicketProgress(sent=True, needed=needed)

    def tickets_of(self, request: bytes) -> list[int]:
        """The tickets in the envelope with this digest, while it is in flight."""
        item = self._in_flight.get(request)
        return [] if item is None else [group.ticket for group in item.groups]

    # --- inputs ----------------------------------------------------------------------------

    def submit(
        self,
        operations: Sequence[Operation],
        timeout_ms: int = 0,
        now_ms: int = 0,
        owner: Owner | None = None,
        wait_ms: int = 0,
        *,
        receipt: bool = False,
    ) -> int:
        """Queue operations for one envelope. Returns a ticket. Raises Busy, Refused, TypeError."""
        # Encoding a transaction could be most of the work.
        if operations and type(operations[0]) is TxnRequest:
            self.check_room(owner, now_ms)
        group = group_of(self._next_ticket, operations, timeout_ms)
        group.began_ms = now_ms
        group.owner = owner
        group.due_ms = wait_ms and now_ms + wait_ms
        group.wants_receipt = receipt
        if self.reads is not None and not receipt and all(map(reads_only, group.operations)):
            self.reads.add(group)
        else:
            self._waiting.add(group)
        self._next_ticket += 1
        return group.ticket

    def cancel(self, ticket: int) -> bool:
        """Withdraw a ticket. Returns True if its operations were not sent, and never will be."""
        for item in self._in_flight.values():
            item.withdrawn.add(ticket)
        withdrawn = self.reads is not None and self.reads.withdraw(ticket)
        return withdrawn or self._waiting.withdraw(ticket)

    def heard_time(self, member: int, stamp_ms: int) -> None:
        """A member has named a recent agreed time."""
        self._stamps_ms[member] = stamp_ms

    def open(self, nonce: bytes, now_ms: int) -> None:
        """Ask for a new session; `nonce` is 16 fresh random bytes."""
        assert self.wants_session(now_ms), "a session is open, or being opened, or not needed"
        self._session = None
        self._reopen_at_ms = None
        self._send_new(0, 0, 0, (OpenSession(nonce, self.stamp_ms),), (), now_ms)

    def close(self) -> None:
        """Close the session at the replicas, if nothing is in flight; the answer is not awaited."""
        if self._session is None or not self.idle:
            return
        session, self._session = self._session, None
        envelope = self._sign(session, self._sequence + 1, self._acked, (CloseSession(),))
        self._out.send.extend((member, envelope) for member in sorted(self._connected))

    def end_key(self, why: str) -> None:
        """The members no longer accept the key. Give up its session and its envelopes."""
        self._session = None
        for item in self._in_flight.values():
            if item.session:
                self._waiting.window.remove(item.groups[0].ticket)
                self._read_again(item, why)
        self._in_flight.clear()

    def use_key(self, signer: Signer) -> None:
        """Continue with another key, after `end_key`."""
        assert self._session is None, "a session belongs to one key"
        self._signer = signer
        if self.reads is not None:
            self.reads.use_key(signer)

    def connected(self, member: int) -> None:
        """A member has connected. Send it the broadcast requests, and those not yet sent."""
        self._connected.add(member)
        if self.reads is not None:
            self.reads.connected(member)
        for item in self._in_flight.values():
            if item.broadcast or not item.sent_to:
                self._send_to(item, (member,))

    def disconnected(self, member: int, now_ms: int) -> None:
        """A member has disconnected. Send the requests that went only to it to all others."""
        self._connected.discard(member)
        self.sources.now_ms = now_ms
        if self.reads is not None:
            self.reads.disconnected(member)
        for item in self._in_flight.values():
            if member in item.sent_to:
                item.sent_to.remove(member)
                item.repeat_at_ms.pop(member, None)
                if not item.sent_to:
                    self._resend(item, now_ms)

    def tick(self, now_ms: int) -> None:
        """Resend the envelopes whose retry time has passed."""
        self._now_ms = self.sources.now_ms = now_ms
        if self.reads is not None:
            self.reads.tick(now_ms)
        for item in list(self._in_flight.values()):
            if now_ms < item.resend_at_ms:
                continue
            item.collector.forget_busy()
            self._resend(item, now_ms)

    def received(self, member: int, message: ReplicaMessage | ReplyHash, now_ms: int) -> bool:
        """Take a message from the connection to `member`. False if it needs no `poll`."""
        self.sources.now_ms = now_ms
        if isinstance(message, ReplyHash):
            self._take_large(member, message.reply.request, message, now_ms)
        elif type(message) is Reply and len(message.results) > self.large_reply_bytes:
            self._take_large(member, message.request, message, now_ms)
        else:
            return self._take(member, message, now_ms)
        return True

    def _take_large(
        self, member: int, request: bytes, message: Reply | ReplyHash, now_ms: int
    ) -> None:
        if (item := self._in_flight.get(request)) is not None:
            if item.large_reply is None:
                source = self.sources.choose(self._connected | {member})
                item.large_reply = LargeReply(self.sources, source, item.timeout_ms)
            # If our request for the results was lost, the member would keep them forever.
            if isinstance(message, ReplyHash) and item.large_reply.has_asked(member):
                self._out.releases.append((member, ReleaseReply(request, is_wanted=True)))
            for signer, reply in item.large_reply.add(member, message):
                self._take(signer, reply, now_ms)
        elif isinstance(message, ReplyHash):
            self._out.releases.append((member, ReleaseReply(request)))
        else:
            self._take(member, message, now_ms)

    def _take(self, member: int, message: ReplicaMessage, now_ms: int) -> bool:
        if isinstance(message, _CARRY_VIEW) and 0 <= member < self.checker.n:
            seen = (message.epoch, min(message.view, 2**62))
            self._views[member] = max(self._views.get(member, (0, 1)), seen)
        item = self._in_flight.get(message.request)
        collector = item.collector if item else self._history.get(message.request)
        finding = None
        if collector is not None:
            finding = collector.add(member, message)
        elif self.reads is not None:
            finding = self.reads.received(member, message)
        if finding is None:
            self.refused["unknown-request"] += 1
            return False
        if item is not None and (finding.refused or not isinstance(message, _CARRY_VIEW)):
            item.repeat_at_ms.pop(member, None)  # only another copy can bring an answer
        if finding.refused is not None:
            self.refused[finding.refused] += 1
            return False
        self._report(finding.lies)
        is_settled = item is not None and self._settle_if_decided(item, now_ms)
        if item is not None and not is_settled and not isinstance(message, _CARRY_VIEW):
            self._on_refusal(item, member, now_ms)
            return True
        return is_settled or collector is None or bool(finding.lies)

    def poll(self, now_ms: int) -> Output:
        """Batch waiting operations into envelopes if there is room, and return all output."""
        if self.checker.history.proof:
            return Output()
        self._now_ms = self.sources.now_ms = now_ms
        self._poll_reads(now_ms)
        self._fetch_large_replies()
        if self._is_blocked() and self._waiting.has_vital:
            self._session = None  # its envelopes stay in flight, and are repeated as before
        waiting = self._waiting.groups
        self._pacer.note_waiting(len(waiting), now_ms)
        is_due = waiting and self._pacer.due_ms(*self._waiting.load) <= now_ms
        while is_due and waiting and self._has_room() and self._usable(now_ms):
            assert self._session is not None, "only an open session is usable"
            if not (groups := self._waiting.fold(now_ms, self._out.outcomes)):
                break
            operations = tuple([msgspec.Raw(one) for group in groups for one in group.encoded])
            self._sequence += 1
            self.envelopes += 1
            self._pacer.sent(now_ms)
            self._send_new(self._session, self._sequence, self._acked, operations, groups, now_ms)
        # a read that falls back to the log may be the first request that needs a session
        self._session_wanted_ms = now_ms if self.wants_session(now_ms) else None
        out, self._out = self._out, Output()
        return out

    def _poll_reads(self, now_ms: int) -> None:
        out = None if self.reads is None else self.reads.poll(now_ms, self._connected)
        if out is None:
            return
        self._out.send += out.send
        self._out.outcomes += out.answers
        self._report(out.lies)
        for group in out.ordered:
            self._queue(group)

    def _fetch_large_replies(self) -> None:
        for request, item in self._in_flight.items():
            if item.large_reply is not None:
                source = item.large_reply.next_source(
                    self.checker.f, self.checker.faulty_max, self._connected
                )
                if source is not None:
                    self._out.releases.append((source, ReleaseReply(request, is_wanted=True)))

    def _report(self, lies: Sequence[Lie]) -> None:
        for lie in lies:
            self.lies.setdefault(lie.member, lie)
            self.sources.avoid(lie.member)
            self._out.lies.append(lie)

    def _queue(self, group: Group) -> None:
        """Put reads into the next envelope."""
        try:
            self._waiting.add(group)
        except Busy as busy:
            self._out.outcomes.append(ended(group, shed(group, str(busy))))

    # --- sending ---------------------------------------------------------------------------

    def _has_room(self) -> bool:
        # Replicas keep only so many replies for each session, and refuse envelopes beyond.
        return self._waiting.may_send and self._sequence - self._acked < self.limits.window

    def _is_blocked(self) -> bool:
        """True if only a late answer, such as a large one, keeps the session from continuing."""
        if self._sequence - self._acked < self.limits.window or not self._waiting.may_send:
            return False
        return any(one.retries for one in self._in_flight.values() if one.session == self._session)

    def _usable(self, now_ms: int) -> bool:
        """True if a session is open, and was used so recently that the replicas still know it."""
        if self._session is None:
            return False
        is_fresh = now_ms - self._last_used_ms <= self.limits.session_idle_ms_max
        return is_fresh or any(item.session == self._session for item in self._in_flight.values())

    def _sign(
        self, session: int, sequence: int, acked: int, operations: _Operations, *users: bytes
    ) -> Envelope:
        """Encode and sign an EnvelopeBody, which is an array of these fields."""
        assert session == 0 or acked < sequence, f"sequence {sequence} is acknowledged already"
        body = msgspec.msgpack.encode((session, sequence, acked, operations, self.stamp_ms, users))
        sig = self._signer.sign(envelope_signing_bytes(self._genesis_hash, body))
        return Envelope(self._signer.public_key, body, sig)

    def _send_new(
        self,
        session: int,
        sequence: int,
        acked: int,
        operations: _Operations,
        groups: tuple[Group, ...],
        now_ms: int,
    ) -> None:
        envelope = self._sign(session, sequence, acked, operations, *users_of(groups))
        request = envelope.digest()
        assert request not in self._in_flight, "two envelopes are the same: was a nonce repeated?"
        item = InFlight(
            session=session,
            sequence=sequence,
            envelope=envelope,
            groups=groups,
            collector=Collector(self.checker, request, envelope.sig),
            seen=self.checker.position,
            started_ms=now_ms,
            is_behind_bulk=any(i.size_bytes > SAMPLE_BYTES_MAX for i in self._in_flight.values()),
            resend_at_ms=now_ms + self.limits.retry_ms,
        )
        self._in_flight[request] = item
        self._last_used_ms = now_ms
        primary = self.primary
        if primary != self._last_primary:
            self._last_primary = primary
            self._pacer.leader_changed()
        may_lie = self._genesis.trust != "Crash"
        wants_all = may_lie and self._sampler.should_broadcast(len(envelope.body), now_ms)
        # A member answers an opening only on the connection that asked.
        if session and primary in self._connected and not wants_all:
            item.sent_first_to = primary
            item.allow_for_transfer(now_ms)
            self._send_to(item, (primary,))
        else:
            self._broadcast(item)

    def _resend(self, item: InFlight, now_ms: int) -> None:
        item.retries += 1
        item.resend_at_ms = now_ms + self._retry.wait_ms(item.retries)
        self._broadcast(item)

    def _broadcast(self, item: InFlight) -> None:
        item.broadcast = True
        self._send_to(item, sorted(self._connected))

    def _send_to(self, item: InFlight, members: Sequence[int]) -> None:
        item.sent_to.update(members)
        for member in members:
            if self._now_ms >= item.repeat_at_ms.get(member, 0):
                self._out.send.append((member, item.envelope))
                if transfer_ms(item.size_bytes) > self.limits.retry_ms:
                    # It travels twice: to the leader, and from there to the other members.
                    item.repeat_at_ms[member] = self._now_ms + 2 * transfer_ms(item.size_bytes)

    # --- outcomes --------------------------------------------------------------------------

    def _settle_if_decided(self, item: InFlight, now_ms: int) -> bool:
        """Settle a request if its outcome is known. Returns True if it is."""
        if (answer := item.collector.answer) is not None:
            self._settle(item, now_ms)
            results = results_of(answer.results)
            revision_before = answer.revision - sum(map(writes, results or ()))
            self.checker.history.check_envelope(item.seen, answer.index, revision_before)
            self.checker.history.advance(answer.revision, answer.index)
            if item.session == 0:
                self._opened(results, now_ms)
            else:
                self._answered(item, answer, results, now_ms)
        elif (rejection := item.collector.rejection) is not None:
            self._settle(item, now_ms)
            if item.session == 0:
                self._open_failed(declined(rejection), now_ms)
            elif rejection.reason == "session-evicted":
                self._evicted(item, now_ms)
            else:
                self._rejected(item, rejection, now_ms)
        else:
            return False
        return True

    def _settle(self, item: InFlight, now_ms: int) -> None:
        """Complete a request: free its place, acknowledge it, and keep its collector."""
        del self._in_flight[item.collector.request]
        if item.large_reply is not None:
            release = ReleaseReply(item.collector.request)
            self._out.releases += [(member, release) for member in item.large_reply.hashes]
            if item.collector.answer is not None:
                item.large_reply.finish(item.collector.answer.results)
        self._last_used_ms = now_ms
        if item.session:
            took_ms = now_ms - item.started_ms
            self._waiting.window.remove(item.groups[0].ticket, now_ms)
            # Callers that could wait do not come back at once, so nobody should wait for them.
            callers = [group.due_ms for group in item.groups].count(0)
            self._pacer.answered(callers, len(self._waiting.groups), took_ms, now_ms)
            self._pacer.note_readers(self.reads.callers if self.reads else 0, now_ms)
            # A slow link is not the leader's fault. But the link is not slow if a large envelope is
            # answered as soon as the backups have it.
            is_small = item.size_bytes <= SAMPLE_BYTES_MAX
            is_comparable = not item.is_behind_bulk if is_small else item.retries == 1
            # Real overload is no reason to distrust the leader, and to send everything to all.
            is_comparable &= len(item.was_busy) <= self.checker.refusals_max
            if item.sent_first_to is None:
                self._sampler.broadcast_answered(took_ms)
            elif item.sent_first_to == self.primary and is_comparable:
                self._sampler.leader_only_answered(took_ms, now_ms)
        if item.session == self._session:
            self._settled.add(item.sequence)
            while self._acked + 1 in self._settled:
                self._acked += 1
                self._settled.remove(self._acked)
        self._history.add(item.collector)
        for other in self._in_flight.values():
            if not other.broadcast and other.sent_first_to != self.primary:
                self._resend(other, now_ms)  # its leader was replaced
            elif other.sequence > item.sequence:
                other.allow_for_transfer(now_ms)  # it had to wait for this one

    def _opened(self, results: tuple[Result, ...] | None, now_ms: int) -> None:
        match results:
            case (SessionOpened(session),) if session > 0:
                self._session = session
                self._sequence = 0
                self._acked = 0
                self._settled.clear()
                self._open_attempts = 0
            case (EnvelopeFailure() as failure,):
                message = f"no session could be opened: {failure.message}"
                self._open_failed(Declined(failure.code, message, failure.reason), now_ms)
            case _:
                self._fail_waiting(Broken(f"opening a session was answered by {results!r:.200}"))

    def _open_failed(self, outcome: Declined, now_ms: int) -> None:
        """Retry a few times, because a delayed request may have had an outdated timestamp."""
        self._open_attempts += 1
        if self._open_attempts < OPEN_ATTEMPTS_MAX:
            self._reopen_at_ms = now_ms + REOPEN.wait_ms(self._open_attempts - 1)
        else:
            self._open_attempts = 0
            self._fail_waiting(outcome)

    def _fail_waiting(self, outcome: TicketOutcome) -> None:
        self._out.outcomes.extend(ended(group, outcome) for group in self._waiting.drain())

    def _answered(
        self, item: InFlight, answer: Answer, results: tuple[Result, ...] | None, now_ms: int
    ) -> None:
        count = sum([len(group.operations) for group in item.groups])
        match results:
            case (EnvelopeFailure() as failure,):
                self._envelope_failed(item, failure, now_ms)
            case tuple() if len(results) == count:
                receipt = b""
                chain = self.checker.records
                if item.groups[0].wants_receipt:  # now, because the next record may lack a signer
                    receipt = make_receipt(chain, item.records, item.envelope, answer.replies)
                outcomes, deferred = share_out(item.groups, answer, results, receipt)
                self._out.outcomes += outcomes
                if deferred:
                    self._waiting.put_back(
                        [one for one in deferred if one.ticket not in item.withdrawn]
                    )
            case _:
                description = (
                    "bytes that cannot be decoded as results"
                    if results is None
                    else f"{len(results)} results"
                )
                self._finish(item, Broken(f"{count} operations were answered by {description}"))

    def _envelope_failed(self, item: InFlight, failure: EnvelopeFailure, now_ms: int) -> None:
        """The envelope was refused at this index. It may have been executed at another one."""
        code = failure.code
        message = failure.message
        if code == ANSWER_DROPPED:
            return self._read_again(item, message)
        if code == SESSION_EVICTED:
            return self._evicted(item, now_ms)
        # Reporting "not executed" wrongly would make the caller repeat a write.
        known = code not in INDETERMINATE
        self._finish(item, Declined(code, message, failure.reason) if known else Unknown(message))
        return self._give_up_session(item, now_ms)

    def _read_again(self, item: InFlight, message: str) -> None:
        """The answer was lost, and the replicas no longer keep it: reads can be repeated."""
        reads = []
        for group in item.groups:
            if not all(map(reads_only, group.operations)):
                self._out.outcomes.append((group.ticket, Unknown(message)))
            elif group.ticket not in item.withdrawn:
                reads.append(group)
        self._waiting.put_back(reads)

    def _rejected(self, item: InFlight, rejection: Rejection, now_ms: int) -> None:
        known = rejection.reason in NEVER_EXECUTED
        unknown = Unknown(f"{rejection.message:.500} ({rejection.reason})")
        self._finish(item, declined(rejection) if known else unknown)
        self._give_up_session(item, now_ms)

    def _evicted(self, item: InFlight, now_ms: int) -> None:
        """An honest member knows that the envelope was not executed, and never will be."""
        self._waiting.put_back([one for one in item.groups if one.ticket not in item.withdrawn])
        self._give_up_session(item, now_ms)

    def _give_up_session(self, item: InFlight, now_ms: int) -> None:
        """Continue in a new session, and resend the other envelopes to learn their outcomes.

        This is also needed if only one envelope was refused. Acknowledgements never pass a sequence
        number that was not executed, so the old session would fill its window.
        """
        if item.session != self._session:
            return
        self._session = None
        for other in self._in_flight.values():
            self._resend(other, now_ms)

    def _finish(self, item: InFlight, outcome: TicketOutcome) -> None:
        self._out.outcomes.extend(ended(group, outcome) for group in item.groups)

    def _on_refusal(self, item: InFlight, member: int, now_ms: int) -> None:
        """Wait only if d+1 members are busy. If the leader alone refuses, ask the others once."""
        collector = item.collector
        item.was_busy |= collector.busy
        if (busy_ms := collector.busy_ms) is not None:
            wait_ms = max(busy_ms, self._retry.wait_ms(item.retries))
            item.resend_at_ms = now_ms + min(wait_ms, BUSY_MS_MAX)
            collector.forget_busy()
        elif not item.broadcast and member in item.sent_to:
            item.broadcast = True
            self._send_to(item, sorted(self._connected - item.sent_to))
