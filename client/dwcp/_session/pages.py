"""Reads pages at a fixed revision: one member sends the keys, and f others their signed hash.

    add ──> waiting ──> f+1 asked ──f+1 equal hashes, and a page that has it──> Answered
                            └──they differ, or are late──> all asked for the page ──> the log

A revision never changes, so one honest member is enough to confirm a page, and among f+1 there is
one (Castro and Liskov 1999, section 5.1). The members take turns. One that was wrong, behind or
much slower than the others is left out for a while, so it cannot delay every page of a list.

Large pages cost less for each byte, but large replies wait behind them. So their size follows the
network: it starts small, and aims at a transfer time of half of `Limits.read_ms`. If even the
smallest page takes longer, a page gets twice the time of the one before it.

A failure is never accepted here. Members that are behind would agree that the revision is in the
future, so only the log can tell. They may also have missed a compaction or a change of rights. To
see those, begin with a small linearizable page, as `Scan` and the gateway do.

Sans-IO, like reads.py, which owns a `Pages`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec
from msgspec import Struct, field

from dwcp._session.operation_queue import Group, Limits, OperationQueue
from dwcp._session.outcomes import TicketOutcome, TicketProgress
from dwcp._session.reply_checker import (
    NOTHING,
    Finding,
    Lie,
    ReplicaMessage,
    ReplyChecker,
    results_of,
)
from dwcp.limits import transfer_ms
from dwcp.results import Answered
from dwcp.wire.operations import (
    MAX_PAGE_BYTES,
    Operation,
    PageHash,
    PageRequest,
    PageResponse,
)
from dwcp.wire.query import MAX_QUERY_BYTES, Query, QueryReply, results_hash

LEFT_OUT_MS: Final = 10_000
SLOW_FACTOR: Final = 4
SLOW_MS_MIN: Final = 20
"""A member is slow if it needs this much more than SLOW_FACTOR times the quickest one's time."""
PAGE_BYTES_MIN: Final = 64 * 1024
GROWTH_MAX: Final = 4
"""A network may let a short burst pass much faster than a long one."""


class ReadOutput(Struct):
    """The owner's work: queries to send, outcomes to deliver, and groups to put in the log."""

    send: list[tuple[int, Query]] = field(default_factory=list)
    answers: list[tuple[int, TicketOutcome]] = field(default_factory=list)
    ordered: list[Group] = field(default_factory=list)
    lies: list[Lie] = field(default_factory=list)


def is_fixed_page(operations: Sequence[Operation]) -> bool:
    """True if `Pages` can answer these serializable reads."""
    only = operations[0]
    if len(operations) > 1 or type(only) is not PageRequest:
        return False
    return only.revision > 0 and not only.hash_only


class _Vote(Struct):
    """A member's reply, and the hash of the page that it confirms."""

    reply: QueryReply
    hash: bytes
    page: PageResponse | None
    took_ms: int | None = None


class _PendingPage(Struct):
    """A page in flight.

    `queries` are the two queries by their digests: the first asks for the page, the second for its
    hash. `first` are the members that were asked first, the sender in front. `waits_for` has the
    member and digest of each missing reply. `first_hashes` are the votes of the first round.
    """

    group: Group
    request: PageRequest
    queries: dict[bytes, Query]
    first: list[int]
    began_ms: int
    deadline_ms: int
    is_widened: bool = False
    waits_for: set[tuple[int, bytes]] = field(default_factory=set)
    votes: dict[int, _Vote] = field(default_factory=dict)
    first_hashes: dict[int, bytes] = field(default_factory=dict)

    @property
    def for_page(self) -> Query:
        """The query for the page itself."""
        return next(iter(self.queries.values()))

    def may_wait(self, now_ms: int) -> bool:
        """True if replies are missing, and not late yet."""
        return bool(self.waits_for) and now_ms < self.deadline_ms

    def agreeing(self) -> dict[int, _Vote]:
        """The most votes for one page that has arrived."""
        hashes = [vote.hash for vote in self.votes.values() if vote.page is not None]
        equal = ({m: v for m, v in self.votes.items() if v.hash == hashed} for hashed in hashes)
        return max(equal, key=len, default={})


class Pages:
    """The pages that one client reads at fixed revisions. `sign` makes a query of encoded reads."""

    def __init__(
        self, checker: ReplyChecker, limits: Limits, sign: Callable[[Iterable[bytes]], Query]
    ) -> None:
        self._checker = checker
        self._limits = limits
        self._sign = sign
        self._waiting = OperationQueue(limits)
        self._asked: dict[int, _PendingPage] = {}
        self._turn = 0
        self._page_bytes = PAGE_BYTES_MIN
        self._wait_ms = limits.read_ms
        self._quickest_ms = math.inf
        self._left_out_until_ms: dict[int, int] = {}

    @property
    def idle(self) -> bool:
        """True if no page is queued or in flight."""
        return not (self._asked or self._waiting.groups)

    def deadlines_ms(self) -> list[int]:
        """The times at which the next `poll` matters."""
        return [asked.deadline_ms for asked in self._asked.values()]

    def progress(self, ticket: int) -> TicketProgress | None:
        """A ticket's progress, or None if it is unknown here."""
        needed = self._checker.f + 1
        if (asked := self._asked.get(ticket)) is not None:
            matching, heard = len(asked.agreeing()), frozenset(asked.votes)
            return TicketProgress(sent=True, matching=matching, needed=needed, heard=heard)
        return TicketProgress(sent=False, needed=needed) if ticket in self._waiting.groups else None

    def add(self, group: Group) -> None:
        """Queue a page. Raises errors.Busy."""
        self._waiting.add(group)

    def withdraw(self, ticket: int) -> bool:
        """Forget a ticket. Returns True if it had not been sent yet."""
        if self._asked.pop(ticket, None) is not None:
            self._waiting.window.remove(ticket)
        return self._waiting.withdraw(ticket)

    def received(self, member: int, message: ReplicaMessage) -> Finding | None:
        """Note a member's message for the next `poll`. Returns None if no page waits for it."""
        awaited = (member, message.request)
        asked = next((one for one in self._asked.values() if awaited in one.waits_for), None)
        if asked is None:
            return None
        hashed = results_hash(message.results) if isinstance(message, QueryReply) else b""
        sig = asked.queries[message.request].sig
        if (reason := self._checker.refuse(member, message, sig, hashed)) is not None:
            if reason == "another-epoch":
                asked.waits_for.remove(awaited)
            return Finding(refused=reason)
        asked.waits_for.remove(awaited)
        if isinstance(message, QueryReply):
            match results_of(message.results):
                case (PageResponse() as page,):
                    asked.votes[member] = _Vote(message, hashed, page)
                case (PageHash(confirmed),) if asked.queries[message.request] is not asked.for_page:
                    asked.votes.setdefault(member, _Vote(message, confirmed, None))
        return NOTHING

    def poll(
        self, now_ms: int, members: Sequence[int], out: ReadOutput, counts: Counter[str]
    ) -> None:
        """Answer, repeat and send pages. `members` are those that are connected."""
        for ticket, asked in list(self._asked.items()):
            asked.votes = self._checker.counted(asked.votes)
            asked.waits_for = {one for one in asked.waits_for if one[0] in members}
            for vote in asked.votes.values():
                vote.took_ms = now_ms - asked.began_ms if vote.took_ms is None else vote.took_ms
                self._quickest_ms = min(self._quickest_ms, vote.took_ms)
            agreeing = asked.agreeing()
            is_settled = len(agreeing) > self._checker.f
            if not (is_settled or asked.is_widened or asked.may_wait(now_ms)):
                self._widen(asked, members, now_ms, out)
            if asked.is_widened and self._checker.may_be_faulty({m for m, _ in asked.waits_for}):
                grace_ms = max(self._wait_ms, now_ms - asked.began_ms)
                asked.deadline_ms = min(asked.deadline_ms, now_ms + grace_ms)
            if is_settled:
                self._settle(asked, agreeing, now_ms, out)
                counts["serializable"] += 1
            elif asked.may_wait(now_ms):
                continue
            else:
                out.ordered.append(asked.group)
                counts["late" if asked.waits_for else "different"] += 1
            del self._asked[ticket]
            self._waiting.window.remove(ticket, now_ms if is_settled else None)
        # Members disconnect a client that leaves too many large replies unread.
        while self._waiting.may_send and (taken := self._waiting.fold(now_ms, out.answers, 1)):
            (group,) = taken
            is_too_large = group.size_bytes > MAX_QUERY_BYTES // 2
            if is_too_large or len(members) <= self._checker.f:
                self._waiting.window.remove(group.ticket)
                out.ordered.append(group)
                counts["too-large" if is_too_large else "too-few-connected"] += 1
            else:
                self._ask(group, members, now_ms, out)

    def _ask(self, group: Group, members: Sequence[int], now_ms: int, out: ReadOutput) -> None:
        (request,) = group.operations
        assert isinstance(request, PageRequest), "see is_fixed_page"
        self._turn += 1
        start = self._turn % len(members)
        first = sorted(
            (*members[start:], *members[:start]),
            key=lambda member: max(self._left_out_until_ms.get(member, 0), now_ms),
        )[: self._checker.f + 1]
        # Pages in flight share the network, and a member's limit for unsent replies.
        size_bytes = max(self._page_bytes // (len(self._asked) + 1), PAGE_BYTES_MIN)
        request = msgspec.structs.replace(request, size_bytes=size_bytes)
        queries = [self._sign((msgspec.msgpack.encode(request),))]
        if len(first) > 1:
            hash_only = msgspec.structs.replace(request, hash_only=True)
            queries.append(self._sign((msgspec.msgpack.encode(hash_only),)))
        by_digest = {query.digest(): query for query in queries}
        deadline_ms = now_ms + self._wait_ms
        asked = _PendingPage(group, request, by_digest, first, now_ms, deadline_ms)
        self._asked[group.ticket] = asked
        for query, targets in zip(queries, (first[:1], first[1:]), strict=False):
            _send(asked, query, targets, out)

    def _widen(
        self, asked: _PendingPage, members: Sequence[int], now_ms: int, out: ReadOutput
    ) -> None:
        """Ask all other members for the page itself."""
        asked.is_widened = True
        asked.first_hashes = {member: vote.hash for member, vote in asked.votes.items()}
        self._leave_out([member for member in asked.first if member not in asked.votes], now_ms)
        asked.deadline_ms = now_ms + max(self._wait_ms, asked.group.timeout_ms)
        others = [member for member in members if member != asked.first[0]]
        _send(asked, asked.for_page, others, out)

    def _settle(
        self, asked: _PendingPage, agreeing: dict[int, _Vote], now_ms: int, out: ReadOutput
    ) -> None:
        page, hashed = next((v.page, v.hash) for v in agreeing.values() if v.page is not None)
        replies = tuple(vote.reply for vote in agreeing.values())
        # An honest member has reached the lowest, and has read the requested revision.
        revision = max(min(reply.revision for reply in replies), asked.request.revision)
        index = min(reply.index for reply in replies)
        self._checker.history.advance(revision, index)
        out.answers.append((asked.group.ticket, Answered(index, revision, (page,), ordered=False)))
        for member in sorted(asked.votes.keys() - agreeing.keys()):
            out.lies.append(Lie(member, (asked.votes[member].reply,), replies))
        # A liar could correct its hash in the second round, and so cause one for every page.
        self._leave_out([m for m, first in asked.first_hashes.items() if first != hashed], now_ms)
        took_ms = {member: vote.took_ms or 0 for member, vote in agreeing.items()}
        slow_ms = SLOW_FACTOR * min(took_ms.values()) + SLOW_MS_MIN
        for member, own_ms in took_ms.items():
            # On a slow network, every sender is slow. If all were left out equally long, a silent
            # member would soon have its turn again.
            if own_ms > slow_ms and not asked.is_widened:
                for_ms = LEFT_OUT_MS * own_ms // max(own_ms, self._limits.read_ms)
                self._leave_out([member], now_ms, for_ms)
        if asked.is_widened or 2 * len(page.kvs) > asked.request.size_bytes:
            self._follow_network(len(page.kvs), now_ms - asked.began_ms)

    def _follow_network(self, size_bytes: int, took_ms: int) -> None:
        """Choose the size and the timeout of the next pages."""
        read_ms = self._limits.read_ms
        factor = min(GROWTH_MAX, read_ms / 2 / max(1, took_ms - self._quickest_ms))
        self._page_bytes = max(PAGE_BYTES_MIN, min(int(factor * self._page_bytes), MAX_PAGE_BYTES))
        self._wait_ms = max(read_ms, min(2 * took_ms, read_ms + transfer_ms(size_bytes)))

    def _leave_out(self, members: Iterable[int], now_ms: int, for_ms: int = LEFT_OUT_MS) -> None:
        self._left_out_until_ms.update(dict.fromkeys(members, now_ms + for_ms))


def _send(asked: _PendingPage, query: Query, members: Sequence[int], out: ReadOutput) -> None:
    request = query.digest()
    asked.waits_for.update((member, request) for member in members)
    out.send.extend((member, query) for member in members)
