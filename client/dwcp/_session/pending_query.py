"""A query in flight, and the replies that it has collected.

A query is a signed request with reads that bypass the log. One member, the *source*, is asked for
the results. The others may send only a signed hash. Each valid reply is a *vote*, and reads.py
decides when enough votes agree. A query is of one of three kinds: "fast" (linearizable),
"serializable" (possibly stale), or "page" (a part of a range at a fixed revision).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, TypeVar

from msgspec import Struct, field
from msgspec.structs import replace

from dwcp._session.history_guard import Position
from dwcp._session.operation_queue import Group
from dwcp._session.reply_checker import results_of
from dwcp._session.sources import Download
from dwcp.wire.envelope import results_hash
from dwcp.wire.operations import (
    PageRequest,
    PageResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from dwcp.wire.query import Query, QueryReply

ReadKind = Literal["fast", "serializable", "page"]
Content = tuple[int, bytes]
"""What must match: the revision, and the hash of the results."""

_Read = TypeVar("_Read")


class Copy(Struct, frozen=True):
    """Encoded results, the member that sent them first, and when they arrived."""

    results: bytes
    member: int
    arrived_ms: int


class PendingQuery(Struct, kw_only=True):
    """A query in flight, and its digest.

    Equal reads are asked once, and `order` gives the position of each read's result.
    `others` are members that can still be asked, from `widen_ms` on. `waits_for` are those that
    have not answered yet. `withdrawn` are cancelled tickets.
    """

    query: Query
    """The query as it is sent to members other than the `source`."""
    request: bytes
    kind: ReadKind
    page: PageRequest | None
    groups: list[Group]
    order: list[int]
    waits_for: set[int]
    others: set[int]
    source: int
    senders: set[int]
    """The members that were asked for the results, and may still send them."""
    began_ms: int
    widen_ms: int
    timeout_ms: int
    deadline_ms: int
    seen: Position
    """What the client had verified when it signed the query."""
    votes: dict[int, list[QueryReply]] = field(default_factory=dict)
    copies: dict[bytes, Copy] = field(default_factory=dict)
    """The results received so far, by the hash that this client has computed for them."""
    busy: set[int] = field(default_factory=set)
    withdrawn: set[int] = field(default_factory=set)
    outdated: dict[int, int] = field(default_factory=dict)
    """The members that have answered in an epoch before `seen`, and that epoch."""
    rounds: int = 1
    accepted: tuple[QueryReply, ...] = ()
    index: int = 0
    """An honest member among the `accepted` had executed this entry."""
    download: Download | None = None
    fetch: Query | None = None
    """Asks for the accepted results, if the source has not sent them."""

    @property
    def due_ms(self) -> int:
        """The time at which to ask more members, or to give up."""
        if self.download is not None:
            return self.download.due_ms
        return self.widen_ms if self.others else self.deadline_ms

    @property
    def revision(self) -> int:
        """The revision of the accepted answer."""
        if self.page is None:
            return self.accepted[0].revision
        # An honest member has reached both the lowest reported revision and the requested one.
        lowest = min(reply.revision for reply in self.accepted)
        return max(lowest, self.page.revision)

    def with_hash(self, reply: QueryReply) -> QueryReply:
        """The reply with the real hash of its results, if it has any."""
        if reply.is_hash_only:
            return reply
        # Most replies are equal, and comparing is much faster than hashing.
        for hashed, copy in self.copies.items():
            if copy.results == reply.results:
                return replace(reply, hash=hashed)
        return replace(reply, hash=results_hash(reply.results))

    def with_results(self, reply: QueryReply) -> QueryReply:
        """The reply with its results, if any member has sent them."""
        if reply.results or reply.hash not in self.copies:
            return reply
        return replace(reply, results=self.copies[reply.hash].results)

    def keep_results(self, member: int, reply: QueryReply, now_ms: int) -> None:
        """Keep the results of a reply that came from `with_hash`."""
        if reply.results and reply.hash not in self.copies:
            self.copies[reply.hash] = Copy(reply.results, member, now_ms)

    def accepted_copy(self) -> Copy | None:
        """The results whose hash the accepted replies have signed."""
        return self.copies.get(self.accepted[0].hash)

    def content(self, reply: QueryReply) -> Content:
        """The part of a reply that must match. A page does not depend on the member's revision."""
        return (reply.revision if self.page is None else self.page.revision, reply.hash)

    def equal_replies(self) -> Iterable[tuple[QueryReply, ...]]:
        """The replies, grouped by their content. A member has at most one in each group."""
        by_content: dict[Content, list[QueryReply]] = {}
        for own in self.votes.values():
            for vote in own:
                by_content.setdefault(self.content(vote), []).append(vote)
        return map(tuple, by_content.values())

    def supporters(self, reply: QueryReply, index: int) -> set[int]:
        """The members that agree with `reply`. An honest member gave it at `index` or later.

        In a fast read, a member with an older state agrees that the reply is new enough. An equal
        revision alone does not show that: leases and rights change without a new one.
        """
        content = self.content(reply)
        return {
            member
            for member, own in self.votes.items()
            for vote in own
            if self.content(vote) == content
            or (self.kind == "fast" and (vote.revision < reply.revision or vote.index < index))
        }

    def holders(self) -> set[int]:
        """The members that have signed the accepted hash."""
        accepted = self.accepted[0].hash
        return {
            member for member, own in self.votes.items() for vote in own if vote.hash == accepted
        }

    def contradict(self, first: QueryReply, second: QueryReply) -> bool:
        """True if one of two replies must be a lie: same state, different contents.

        A failure or a deferral may depend on more than the keys (how far the history is kept), and
        proves nothing. Neither do leases, accounts and all else that changes without a new
        revision.
        """
        if first.hash == second.hash or (self.page is None and first.revision != second.revision):
            return False
        first = self.with_results(first)
        second = self.with_results(second)
        results = (*(results_of(first.results) or ()), *(results_of(second.results) or ()))
        # If the query has several reads, a hash may hide the failure of one of them. The failure of
        # a single read is so short that it is never sent as a hash.
        lacks_results = first.is_hash_only or second.is_hash_only
        has_several_reads = max(self.order) > 0
        if lacks_results and (has_several_reads or not results):
            return False
        return set(map(type, results)) <= {RangeResponse, TxnResponse, PageResponse}


def at_revision(read: _Read, revision: int) -> _Read:
    """The same read of keys as of `revision`. Other reads and comparisons cannot look back."""
    if isinstance(read, TxnRequest):
        success = tuple(at_revision(inner, revision) for inner in read.success)
        failure = tuple(at_revision(inner, revision) for inner in read.failure)
        return replace(read, success=success, failure=failure)
    if isinstance(read, RangeRequest | PageRequest) and read.revision <= 0:
        return replace(read, revision=revision)
    return read
