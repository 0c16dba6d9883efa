"""Reads that bypass the log. They succeed if enough members agree.

    add ──> waiting ──fold──> asked ──enough equal replies──> Answered
                                 └──too few can be equal, or too late──> through the log

*A fast read* is linearizable. It needs f+1 equal replies, so the result is true. And it needs a
quorum whose replies show that state or an older one. A member replies only after executing all that
it had voted to commit. Whatever anybody saw before the read began was committed by a quorum, and
two quorums share an honest member. So the result includes it.

Under Crash trust one reply does: only the leader answers a linearizable read, after a quorum has
confirmed that it still leads (the read index; Ongaro 2014, section 6.4). Others say Busy.

*A serializable read* takes f+1 replies: one honest replica held this state. It may be old.

*A serializable page at a fixed revision* is sent by only one of the f+1, see pages.py.

Usually only as many members are asked as must reply: those that were quickest lately. If they are
slow, all are asked. Replies can differ during concurrent writes. Then all are asked again, and the
earlier replies still count. As a last resort, the read goes through the log.

A member counts as silent only once all but f have replied. Until then, the delay comes from our own
link or from the size of the replies, and the log would send the same bytes again.

Sans-IO, like session.py, which owns a `Reads`.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from dwcp._session.history_guard import Position
from dwcp._session.operation_queue import Group, Limits, OperationQueue
from dwcp._session.outcomes import TicketProgress
from dwcp._session.pages import Pages, ReadOutput, is_fixed_page
from dwcp._session.reply_checker import (
    NOTHING,
    Finding,
    Lie,
    ReplicaMessage,
    ReplyChecker,
    results_of,
)
from dwcp._session.request_pacer import FULL_QUERY, RequestPacer
from dwcp.limits.transfer import TLS_RECORD_BYTES, transfer_ms
from dwcp.results import Answered
from dwcp.wire.envelope import BusyReply, Rejected, Reply
from dwcp.wire.operations import (
    Deferred,
    LeaseTimeToLiveResponse,
    PageHash,
    PageResponse,
    RangeResponse,
    Result,
    TxnResponse,
)
from dwcp.wire.query import (
    MAX_QUERY_BYTES,
    Query,
    QueryReply,
    may_be_old,
    query_signing_bytes,
    results_hash,
)
from dwcp.wire.quorum import agreed_highest
from dwcp.wire.records import EpochRecord
from dwcp.wire.signing import Signer, digest

SEED_BYTES: Final = 16
NONCE_BYTES: Final = 16
READS_BYTES_MAX: Final = MAX_QUERY_BYTES - 64
"""The room for operations in a query's body."""
ROUNDS_MAX: Final = 4
"""How often a member is asked for one query, and so how many of its replies are kept."""
ASK_ALL_EVERY: Final = 16
"""After this many queries of one kind, all members are asked again to find the fastest."""
WIDEN_SHARE: Final = 4
"""After this share of a read's timeout, the other members are asked too."""
SETTLED_MAX: Final = 64
SETTLED_BYTES_MAX: Final = 64 * 1024
"""Larger answers are not kept, so late lies about them go unreported."""
COPIES_BYTES_MAX: Final = 8 * 1024 * 1024
"""The limit for the results that repeat others in one query. A gateway encodes them all at once."""

Content = tuple[int, bytes]
"""What must match: revision and results."""


class _PendingQuery(Struct):
    """A query in flight, and its digest.

    Equal reads are asked once, and `order` gives the position of each read's result.
    `others` are members that can still be asked, from `widen_ms` on. `waits_for` are those that
    have not answered yet. `withdrawn` are cancelled tickets. A `fast` query is linearizable.
    """

    query: Query
    request: bytes
    fast: bool
    groups: list[Group]
    order: list[int]
    waits_for: set[int]
    others: set[int]
    began_ms: int
    widen_ms: int
    deadline_ms: int
    seen: Position
    """What the client had verified when it signed the query."""
    votes: dict[int, list[QueryReply]] = field(default_factory=dict)
    busy: set[int] = field(default_factory=set)
    withdrawn: set[int] = field(default_factory=set)
    outdated: dict[int, int] = field(default_factory=dict)
    """The members that have answered in an epoch before `seen`, and that epoch."""
    rounds: int = 1
    accepted: tuple[QueryReply, ...] = ()
    hashed: tuple[bytes, bytes] | None = None

    def hash_of(self, results: bytes) -> bytes:
        """The `results_hash` of a reply. Most replies are equal, and comparing is much faster."""
        if self.hashed is None or self.hashed[0] != results:
            self.hashed = results, results_hash(results)
        return self.hashed[1]

    def equal_replies(self) -> Iterable[tuple[QueryReply, ...]]:
        """The replies, grouped by their content. A member has at most one in each group."""
        by_content: dict[Content, list[QueryReply]] = {}
        for own in self.votes.values():
            for vote in own:
                by_content.setdefault(_content(vote), []).append(vote)
        return map(tuple, by_content.values())

    def supporters(self, reply: QueryReply, index: int) -> set[int]:
        """The members that agree with a reply, which an honest one gave at `index` or later.

        In a fast read, a member with an older state agrees that the reply is new enough. An equal
        revision alone does not show that: leases and rights change without a new one.
        """
        return {
            member
            for member, own in self.votes.items()
            for vote in own
            if _content(vote) == _content(reply)
            or (self.fast and (vote.revision < reply.revision or vote.index < index))
        }


class Reads:
    """The reads of one client. `seed` is 16 random bytes that no other client has."""

    def __init__(
        self,
        genesis: EpochRecord,
        signer: Signer,
        checker: ReplyChecker,
        limits: Limits,
        seed: bytes,
    ) -> None:
        assert len(seed) == SEED_BYTES, f"a seed has {SEED_BYTES} bytes"
        self.counts: Counter[str] = Counter()
        """How reads ended: "fast", "serializable", or the reason why they went through the log."""
        self._genesis_hash = genesis.hash()
        self._is_crash_trust = genesis.trust == "Crash"
        self._now_ms = 0
        self._members: Sequence[int] = ()
        """Those that were connected at the last poll."""
        self.is_sending: Callable[[int], bool] = lambda _member: False
        """Tells whether a part of a member's next message has arrived. The shell sets it."""
        self._read_ms = limits.read_ms + self._is_crash_trust * transfer_ms(TLS_RECORD_BYTES)
        self._signer = signer
        self._checker = checker
        self._limits = limits
        self._seed = seed
        self._queries = 0
        self._quickest: dict[bool, set[int]] = {False: set(), True: set()}
        """For each kind, the members whose replies were enough when all were asked."""
        self._sent: Counter[bool] = Counter()
        limits = replace(limits, envelope_bytes_max=min(limits.envelope_bytes_max, READS_BYTES_MAX))
        self._waiting = {fast: OperationQueue(limits) for fast in (False, True)}
        self._pacers = {fast: RequestPacer(limits.apart_ms, FULL_QUERY) for fast in (False, True)}
        self._asked: dict[bytes, _PendingQuery] = {}
        self._settled: OrderedDict[bytes, _PendingQuery] = OrderedDict()
        self._answered: list[_PendingQuery] = []
        """Answered since the last poll. The next poll supplies the time."""
        self._out = ReadOutput()
        self._pages = Pages(checker, limits, self._sign)

    # --- what the owner asks -------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        """True if no read is queued or in flight."""
        return not self.callers and self._pages.idle

    @property
    def callers(self) -> int:
        """How many calls are queued for a query or in flight."""
        queued = len(self._waiting[True].groups) + len(self._waiting[False].groups)
        return queued + sum([len(asked.groups) for asked in self._asked.values()])

    def deadline_ms(self) -> int | None:
        """The time at which the next `tick` matters."""
        if self.idle:
            return None
        times = [a.widen_ms if a.others else a.deadline_ms for a in self._asked.values()]
        times += [
            self._pacers[fast].due_ms(*queue.load)
            for fast, queue in self._waiting.items()
            if self._may_send(queue)
        ]
        return min(times + self._pages.deadlines_ms(), default=None)

    def progress(self, ticket: int) -> TicketProgress | None:
        """A ticket's progress, or None if it is unknown here."""
        for fast, queue in self._waiting.items():
            if ticket in queue.groups:
                return TicketProgress(sent=False, needed=self._replies_needed(fast=fast))
        for asked in self._asked.values():
            if any(group.ticket == ticket for group in asked.groups):
                return TicketProgress(
                    sent=True,
                    matching=max(map(len, asked.equal_replies()), default=0),
                    needed=self._replies_needed(fast=asked.fast),
                    heard=frozenset(asked.votes),
                    busy=frozenset(asked.busy),
                )
        return self._pages.progress(ticket)

    # --- inputs --------------------------------------------------------------------------------

    def add(self, group: Group) -> None:
        """Queue reads for one query. Raises errors.Busy."""
        fast = not may_be_old(group.operations)
        if not fast and is_fixed_page(group.operations):
            self._pages.add(group)
        else:
            self._waiting[fast].add(group)

    def withdraw(self, ticket: int) -> bool:
        """Forget a ticket. Returns True if it had not been sent yet."""
        for asked in self._asked.values():
            if any(group.ticket == ticket for group in asked.groups):
                asked.withdrawn.add(ticket)
        is_queued = any(queue.withdraw(ticket) for queue in self._waiting.values())
        return is_queued or self._pages.withdraw(ticket)

    def use_key(self, signer: Signer) -> None:
        """Sign further queries with this key."""
        self._signer = signer

    def connected(self, member: int) -> None:
        """This member can be asked too, if the others are not enough."""
        for asked in self._asked.values():
            asked.others.add(member)

    def disconnected(self, member: int) -> None:
        """Stop waiting for replies from this member."""
        for asked in list(self._asked.values()):
            asked.waits_for.discard(member)
            asked.others.discard(member)
            self._judge(asked)

    def tick(self, now_ms: int) -> None:
        """Send slow queries to more members, and give up those that have timed out."""
        self._now_ms = now_ms
        for asked in list(self._asked.values()):
            if asked.others and now_ms >= asked.widen_ms:
                self._widen(asked)
            # Under Crash trust only the leader sends the result, so the others' speed says nothing.
            if self._is_crash_trust and any(map(self.is_sending, asked.waits_for)):
                asked.deadline_ms = now_ms + self._read_ms
            elif now_ms >= asked.deadline_ms:
                self._fall_back(asked, "late")

    def received(self, member: int, message: ReplicaMessage) -> Finding | None:
        """Handle a message from `member`. Returns None if it matches no query."""
        request = message.request
        asked = self._asked.get(request) or self._settled.get(request)
        if asked is None:
            return self._pages.received(member, message)
        if not 0 <= member < self._checker.n:
            return Finding(refused="not-a-member")
        if isinstance(message, QueryReply) and self._is_known(asked, member, message):
            return NOTHING
        hashed = asked.hash_of(message.results) if isinstance(message, QueryReply) else b""
        if (reason := self._checker.refuse(member, message, asked.query.sig, hashed)) is not None:
            if reason == "another-epoch":
                asked.waits_for.discard(member)
            return Finding(refused=reason)
        asked.waits_for.discard(member)
        finding = NOTHING
        match message:
            case QueryReply():
                finding = self._vote(asked, member, message)
            case BusyReply() | Rejected():
                asked.busy.add(member)
            case Reply():
                return Finding(refused="another-request")
        return finding if asked.accepted else Finding(lies=(*finding.lies, *self._judge(asked)))

    def poll(self, now_ms: int, connected: Iterable[int]) -> ReadOutput | None:
        """Batch waiting reads into queries if there is room, and return all output, if any."""
        self._now_ms = now_ms
        if self.idle and not (self._answered or self._out.ordered or self._out.send):
            return None
        members = self._members = sorted(self._checker.members.intersection(connected))
        if not self._pages.idle:
            self._pages.poll(now_ms, members, self._out, self.counts)
        for asked in self._answered:
            waiting, took_ms = len(self._waiting[asked.fast].groups), now_ms - asked.began_ms
            self._waiting[asked.fast].window.remove(asked.groups[0].ticket, now_ms)
            self._pacers[asked.fast].answered(len(asked.groups), waiting, took_ms, now_ms)
        self._answered.clear()
        for fast, queue in self._waiting.items():
            self._pacers[fast].note_waiting(len(queue.groups), now_ms)
            if queue.groups and self._pacers[fast].due_ms(*queue.load) > now_ms:
                continue
            while self._may_send(queue):
                if not (groups := queue.fold(now_ms, self._out.answers)):
                    break
                is_cut_off = len(members) < self._replies_needed(fast=fast)
                if is_cut_off or groups[0].size_bytes > READS_BYTES_MAX:
                    queue.window.remove(groups[0].ticket)
                    self._order(groups, "too-few-connected" if is_cut_off else "too-large")
                else:
                    self._ask(groups, members, now_ms, fast=fast)
        self._limit_grace(now_ms)
        out, self._out = self._out, ReadOutput()
        return out

    # --- inside --------------------------------------------------------------------------------

    def _may_send(self, queue: OperationQueue) -> bool:
        # Each kind always has one place: fast reads keep theirs for long if a quorum is silent.
        has_room = len(self._asked) < self._limits.in_flight_max or not queue.window.sent
        # A new client waits for its connections, or its first read would go through the log.
        return bool(self._members) and (has_room or queue.has_vital) and queue.may_send

    def _replies_needed(self, *, fast: bool) -> int:
        """How many replies a query needs. The newest record decides, also for queries in flight."""
        return self._checker.quorum if fast and not self._is_crash_trust else self._checker.f + 1

    def _forget_outdated(self, asked: _PendingQuery) -> None:
        """Drop the replies that do not count under the newest record.

        Any epoch's reply shows a true state. But only a member that has entered the newest epoch
        is sure to have executed all earlier ones, as a fast read requires.
        """
        asked.votes, epoch = self._checker.counted(asked.votes), self._checker.epoch
        asked.waits_for &= self._checker.members
        if asked.fast and any(own[0].epoch != epoch for own in asked.votes.values()):
            asked.votes = {m: own for m, own in asked.votes.items() if own[0].epoch == epoch}

    def _limit_grace(self, now_ms: int) -> None:
        """Don't let the slowest f members delay a read for long."""
        for asked in self._asked.values():
            if not asked.others and self._checker.may_be_faulty(asked.waits_for):
                until_ms = asked.began_ms + max(self._read_ms, 2 * (now_ms - asked.began_ms))
                asked.deadline_ms = min(asked.deadline_ms, until_ms)

    def _sign(self, operations: Iterable[bytes]) -> Query:
        """Make a query of these encoded reads."""
        self._queries += 1
        # A fresh nonce: otherwise a liar could answer with honest replies to an earlier, equal
        # query, which show an old state.
        nonce = digest("query-nonce", self._seed, self._queries.to_bytes(8, "big"))[:NONCE_BYTES]
        # a QueryBody: its fields are an array
        body = msgspec.msgpack.encode((nonce, list(map(msgspec.Raw, operations))))
        sig = self._signer.sign(query_signing_bytes(self._genesis_hash, body))
        return Query(self._signer.public_key, body, sig)

    def _ask(
        self, groups: Sequence[Group], members: Sequence[int], now_ms: int, *, fast: bool
    ) -> None:
        positions: dict[bytes, int] = {}
        order = [
            positions.setdefault(one, len(positions)) for group in groups for one in group.encoded
        ]
        query = self._sign(positions)
        self._pacers[fast].sent(now_ms)
        self._sent[fast] += 1
        targets = self._quickest[fast].intersection(members)
        if len(targets) < self._replies_needed(fast=fast) or not self._sent[fast] % ASK_ALL_EVERY:
            targets = set(members)
        read_ms, queue = self._limits.read_ms, self._waiting[fast]
        # With a backlog, all members are slow, and asking more of them would double the work.
        slow_ms = (
            round(min(2 * queue.window.usual_ms, self._limits.retry_ms)) if queue.groups else 0
        )
        request = query.digest()
        self._asked[request] = _PendingQuery(
            query,
            request,
            fast,
            list(groups),
            order,
            targets,
            set(members) - targets,
            now_ms,
            now_ms + max(read_ms // WIDEN_SHARE, slow_ms),
            now_ms + max(read_ms, *[group.timeout_ms for group in groups]),
            self._checker.position,
        )
        self._out.send.extend((member, query) for member in sorted(targets))

    def _widen(self, asked: _PendingQuery) -> None:
        """Ask the remaining members."""
        self._out.send.extend((member, asked.query) for member in sorted(asked.others))
        asked.waits_for |= asked.others
        asked.others = set()
        self._quickest[asked.fast] = set()

    @staticmethod
    def _is_known(asked: _PendingQuery, member: int, reply: QueryReply) -> bool:
        """True if the reply cannot change anything, so its signature need not be checked."""
        if not asked.accepted and member in asked.waits_for:
            return False
        own = asked.votes.get(member, ())
        known = map(_content, (*own, *asked.accepted[:1]))
        return _content(reply) in known or len(own) >= ROUNDS_MAX

    def _vote(self, asked: _PendingQuery, member: int, reply: QueryReply) -> Finding:
        if asked.fast and reply.epoch < asked.seen.epoch:
            self._note_outdated(asked, member, reply.epoch)
        own = asked.votes.setdefault(member, [])
        for vote in own:
            if contradict(vote, reply):
                return Finding(lies=(Lie(member, (vote, reply), ()),))
        if len(own) < ROUNDS_MAX and _content(reply) not in map(_content, own):
            own.append(reply)
        if asked.accepted and contradict(asked.accepted[0], reply):
            return Finding(lies=(Lie(member, (reply,), asked.accepted),))
        return NOTHING

    def _note_outdated(self, asked: _PendingQuery, member: int, epoch: int) -> None:
        """Check the history if a quorum still serves an epoch that had ended before the query."""
        checker = self._checker
        record = checker.records.record(epoch)
        # With other members, the old record may have more liars than it tolerates.
        if record is None or record.members != checker.records.current.members:
            return
        asked.outdated[member] = epoch
        if list(asked.outdated.values()).count(epoch) >= checker.quorum:
            checker.history.check_epoch(asked.seen, epoch)

    def _judge(self, asked: _PendingQuery) -> tuple[Lie, ...]:
        """Answer when enough members agree, give up when they no longer can."""
        self._forget_outdated(asked)
        needed, f = self._replies_needed(fast=asked.fast), self._checker.f
        if len(asked.votes) >= needed:
            for equal in asked.equal_replies():
                # f+1 members, including an honest one, had executed at least this far
                index = agreed_highest((reply.index for reply in equal), f, 0)
                if len(equal) > f and len(members := asked.supporters(equal[0], index)) >= needed:
                    self._quickest[asked.fast] = members
                    return self._settle(asked, equal, index)
            # The missing replies may never come, and those that were behind may have caught up.
            if asked.rounds < ROUNDS_MAX and self._checker.may_be_faulty(asked.waits_for):
                asked.rounds += 1
                asked.others |= set(self._members).intersection(asked.votes) - asked.waits_for
                self._widen(asked)
        if not asked.waits_for or len(asked.waits_for.union(asked.votes)) < needed:
            if asked.others:
                self._widen(asked)
            # The missing replies may still prove that the history went back.
            elif len(asked.waits_for.union(asked.outdated)) < needed or not asked.waits_for:
                self._fall_back(asked, "different")
        return ()

    def _settle(
        self, asked: _PendingQuery, best: tuple[QueryReply, ...], index: int
    ) -> tuple[Lie, ...]:
        if asked.fast:
            self._checker.history.check_read(asked.seen, best[0].revision)
        self._checker.history.advance(best[0].revision, index)
        results = results_of(best[0].results)
        if results is None or len(results) != max(asked.order) + 1:
            self._fall_back(asked, "unfit")
            return ()
        # Many equal reads of a large value would expand one small answer into a huge one.
        if _is_multiplied(results, len(best[0].results), asked.order):
            self._fall_back(asked, "too-large")
            return ()
        asked.accepted = best
        del self._asked[asked.request]
        if age_s := agreed_highest((reply.age_s for reply in best), self._checker.f, 0):
            results = tuple(_aged(result, age_s) for result in results)
        self._share_out(asked, index, results)
        self._answered.append(asked)
        self._remember(asked)
        return tuple(
            Lie(member, (vote,), best)
            for member, own in sorted(asked.votes.items())
            for vote in own
            if contradict(vote, best[0])
        )

    def _share_out(self, asked: _PendingQuery, index: int, results: tuple[Result, ...]) -> None:
        """Give each group its results, and queue the deferred reads again."""
        is_cut = type(results[-1]) is Deferred
        results = tuple(map(results.__getitem__, asked.order))
        end, revision = 0, asked.accepted[0].revision
        deferred: list[Group] = []
        for group in asked.groups:
            start, end = end, end + len(group.operations)
            own = results[start:end]
            if group.ticket in asked.withdrawn:
                continue
            if is_cut and (rest := group.deferred(own)):
                deferred.append(rest)
            else:
                answered = Answered(index, revision, group.done + own, ordered=False)
                self._out.answers.append((group.ticket, answered))
        if deferred:
            self._waiting[asked.fast].put_back(deferred)
        self.counts["fast" if asked.fast else "serializable"] += len(asked.groups) - len(deferred)

    def _remember(self, asked: _PendingQuery) -> None:
        """Remember a settled query for a while, so that late lies are detected."""
        if len(asked.accepted[0].results) <= SETTLED_BYTES_MAX:
            self._settled[asked.request] = asked
            if len(self._settled) > SETTLED_MAX:
                self._settled.popitem(last=False)

    def _fall_back(self, asked: _PendingQuery, why: str) -> None:
        del self._asked[asked.request]
        answered_ms = self._now_ms if asked.votes or asked.busy else None
        self._waiting[asked.fast].window.remove(asked.groups[0].ticket, answered_ms)
        self._order((group for group in asked.groups if group.ticket not in asked.withdrawn), why)

    def _order(self, groups: Iterable[Group], why: str) -> None:
        for group in groups:
            self._out.ordered.append(group)
            self.counts[why] += 1


def contradict(one: QueryReply, other: QueryReply) -> bool:
    """True if one of two replies must be a lie: same state, different contents.

    A failure or a deferral may depend on more than the keys (how far the history is kept), and
    proves nothing. Neither do leases, accounts and all else that changes without a new revision.
    """
    if one.revision != other.revision or one.results == other.results:
        return False
    results = (*(results_of(one.results) or ()), *(results_of(other.results) or ()))
    return set(map(type, results)) <= {RangeResponse, TxnResponse, PageResponse, PageHash}


def _aged(result: Result, age_s: int) -> Result:
    """Members must agree on a lease's remaining time, so they name it as of their last entry."""
    if type(result) is LeaseTimeToLiveResponse and result.ttl > 0:
        return replace(result, ttl=max(1, result.ttl - age_s))
    return result


def _content(reply: QueryReply) -> Content:
    return (reply.revision, reply.results)


def _is_multiplied(results: Sequence[Result], size_bytes: int, order: Sequence[int]) -> bool:
    """True if the copies of results, which have `size_bytes` together, would be too large."""
    if size_bytes * (len(order) - len(results)) <= COPIES_BYTES_MAX:
        return False
    sizes = [len(msgspec.msgpack.encode(result)) for result in results]
    return sum(map(sizes.__getitem__, order)) - sum(sizes) > COPIES_BYTES_MAX
