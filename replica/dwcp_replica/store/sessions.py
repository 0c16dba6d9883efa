"""Client sessions: they guarantee that each request is executed at most once.

A client opens a session, and gives each request in it a sequence number. The store asks `judge`
before it executes a request, and calls `record` with the answer. All times are *agreed time*, which
comes from the log. A *site* is one of several organizations that run a cluster together.

*Numbers.* The number of a session comes from a counter that only increases, so it is never used
again. A session with a lower number than the counter that isn't open will never be open again.

*Opening.* OpenSession contains a nonce, which is remembered as long as its session. A repeated
OpenSession finds the session that it opened before, or is refused. It never opens a second one.

*Executing.* The client acknowledges answers, and `low` is the highest sequence number up to which
it has acknowledged all of them. Requests in (low, low + window] can arrive in any order, and each
is executed once. Their answers are kept until the client acknowledges them, at most `window` at a
time. The client cannot acknowledge a request that was not executed. If a request is repeated, it
gets the stored answer. Another request with the same number is refused, and so is every request up
to `low`.

*Memory.* The size of the stored answers is limited for each session. Beyond the limit, answers are
deleted, first those of requests that only read, and the oldest first. A marker remains, so a
repeated request is not executed again but answered with ANSWER_DROPPED and the original index and
revision. A client that lost the answer thus learns at once that the request was executed. It can
repeat reads under a new sequence number. Unrelated callers share a request, so an answer with
writes first loses only its large results.

*Budget.* A full store still accepts sessions, so they have their own budget, an eighth of the quota
in size. One half is for stored answers. When it is used up, the client with the most bytes loses
answers. The other half limits the number of sessions. A quarter of that number is reserved, in
equal parts for each client. With sites, each site has an equal share of both halves. A session
remembers its site, so a site cannot get more by replacing its clients' keys.

*Eviction.* A killed program never closes its session. So once a client has many sessions, a new one
replaces its longest-idle one. If the budget is used up, the victim can also belong to another
client of the same site, if that client has at least as many sessions. Any session is forgotten
after `idle_ms` without a new request. Refused and repeated requests do not count as activity.

*Forgetting.* We remember only one fact about forgotten sessions: all were last used before
`known_from_ms`. Every request names a time, and is never executed before that time. So a request
that names `known_from_ms` or later cannot have run in a forgotten session, and the client can
safely send its operations again in a new session. For an older request, we answer that the outcome
is unknown. No clock needs to be right for this.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec import Struct, field, structs

from dwcp.wire.codes import SESSION_EVICTED, Code
from dwcp.wire.constants import (
    REPLICA_WINDOW,
    REPLIES_KEPT_PART,
    REPLIES_KEPT_SIXTEENTHS,
    REPLY_RECORD_BYTES,
    SESSION_BYTES,
    SESSION_IDLE_MS,
    SESSION_PROTECTED_MS,
    SESSION_REPLY_BYTES,
    SESSIONS_BUDGET_BYTES_MIN,
    SESSIONS_BUDGET_PART,
    SESSIONS_PER_CLIENT,
    SESSIONS_RESERVED_PART,
    SHORT_REPLY_PART,
    SITE_CLIENTS_MAX,
    SIXTEENTHS,
)
from dwcp.wire.envelope import EnvelopeBody, decode_results
from dwcp.wire.operations import CloseSession, Dropped, Failure, OpenSession, writes
from dwcp.wire.reasons import Reason
from dwcp.wire.records import EpochRecord
from dwcp.wire.sites import sites_of
from dwcp_replica.store.failures import TOO_MANY_SESSIONS
from dwcp_replica.store.records import ReadableRecords
from dwcp_replica.store.refusals import Refusal, RefusalReason

_ALL: Final = b"all"

_SESSION: Final = b"\x01"
_REPLY: Final = b"\x02"
"""The kinds of records that this module uses. store.py lists all kinds."""


@dataclass(frozen=True, slots=True)
class SessionLimits:
    """Limits of sessions. All replicas must use the same values.

    - `protected_ms`: a session is not evicted for this long after a request. Its client may still
      wait for the answer, and clients that evicted each other in turn would never get a request in.
      It also keeps `known_from_ms` behind the time that clients know.
    - `per_client`: from this many sessions on, a new one replaces one that is not protected.
    """

    protected_ms: int = SESSION_PROTECTED_MS
    idle_ms: int = SESSION_IDLE_MS
    per_client: int = SESSIONS_PER_CLIENT
    window: int = REPLICA_WINDOW
    reply_bytes: int = SESSION_REPLY_BYTES
    session_bytes: int = SESSION_BYTES


class StoredReply(Struct, frozen=True, array_like=True):
    """The first answer to a request. `results` is None if it was deleted."""

    request: bytes
    index: int
    revision: int
    read_only: bool
    results: bytes | None


class Session(Struct, array_like=True):
    """An open or closed session. `replies` has an answer for each executed request above `low`."""

    number: int
    site: bytes
    client: bytes
    nonce: bytes
    opened: StoredReply
    active_ms: int
    low: int = 0
    is_closed: bool = False
    replies: dict[int, StoredReply] = field(default_factory=dict)
    kept_bytes: int = 0
    """The size of the results in `replies`."""

    @property
    def answer_bytes(self) -> int:
        """The stored size of `replies`."""
        return self.kept_bytes + len(self.replies) * REPLY_RECORD_BYTES

    def low_after(self, acked: int) -> int:
        """The value of `low` after an acknowledgement.

        It never passes a request that was not executed.
        """
        low = self.low
        while low < acked and low + 1 in self.replies:
            low += 1
        return low


@dataclass(frozen=True, slots=True)
class Fresh:
    """The request is new and must be executed."""

    session: Session


@dataclass(frozen=True, slots=True)
class FreshOpen:
    """The request opens a new session."""


@dataclass(frozen=True, slots=True)
class Reopened:
    """The nonce was used in another request. Answer with the session that it opened."""

    session: Session


Verdict = Fresh | FreshOpen | Reopened | StoredReply | Refusal
"""A StoredReply means that the request was executed before."""


class Sessions:
    """All sessions.

    `judge` and `judge_open` only decide, and the other methods change the state.
    """

    def __init__(self, limits: SessionLimits) -> None:
        self.next_number = 1
        self.known_from_ms = 0
        self._marked = (self.next_number, self.known_from_ms)
        self._limits = limits
        self._changed: dict[bytes, None] = {}
        self._before: dict[int, Session | None] = {}
        """The sessions that changed since `mark`, as they were."""
        self._half_budget_bytes = SESSIONS_BUDGET_BYTES_MIN // 2
        self._clients = 1
        self.site_of: dict[bytes, bytes] = {}
        """Each client's site, named by the site's key.

        A site that replaces its key gets a fresh share, since a thief may have used up the old one.
        """
        self._sites = 1
        self._replace_all(())

    def enter(self, record: EpochRecord) -> None:
        """Start an epoch: its quota and its clients determine the budget."""
        budget_bytes = record.settings.quota_bytes // SESSIONS_BUDGET_PART
        self._half_budget_bytes = max(budget_bytes, SESSIONS_BUDGET_BYTES_MIN) // 2
        self._clients = max(1, len(record.clients))
        self.site_of = {}
        if (sites := sites_of(record)) is not None:
            keys = {site.name: b"site" + site.key for site in sites.policy.sites}
            self.site_of = {client: keys[name] for client, name in sites.owners()}
            self._sites = len(keys)

    def _replace_all(self, sessions: Iterable[Session]) -> None:
        self._all: OrderedDict[int, Session] = OrderedDict()
        """By session number. The session that was idle for the longest time comes first."""
        self._by_owner: dict[tuple[bytes, bytes], OrderedDict[int, Session]] = {}
        """The sessions of each (site, client), in the same order."""
        self._by_nonce: dict[tuple[bytes, bytes], Session] = {}
        self._count: Counter[bytes] = Counter()
        self._answer_bytes: Counter[bytes] = Counter()
        """This counter and `_count` have totals for each site + client, each site, and `_ALL`."""
        # Sessions with equal times are forgotten together, so their order doesn't matter.
        for session in sorted(sessions, key=lambda session: session.active_ms):
            self._insert(session)

    def mark(self) -> None:
        """Set the point to which `undo` goes back."""
        self._before.clear()
        self._marked = self.next_number, self.known_from_ms

    def undo(self) -> None:
        """Undo the changes since `mark`, even if they were interrupted."""
        self.next_number, self.known_from_ms = self._marked
        if self._before:
            self._replace_all(filter(None, (self._all | self._before).values()))

    def _will_change(self, session: Session) -> None:
        copy = structs.replace(session, replies=session.replies.copy())
        self._before.setdefault(session.number, copy)
        self._changed[_session_key(session.number)] = None

    # --- decisions -------------------------------------------------------------------------

    def judge_open(
        self, client: bytes, operation: OpenSession, request: bytes, stamp_ms: int
    ) -> FreshOpen | Reopened | StoredReply | Refusal:
        """Decide what to do with a request that opens a session. `stamp_ms` is the agreed time."""
        if (known := self._by_nonce.get((client, operation.nonce))) is not None:
            same = known.opened.request == request
            return known.opened if same else Reopened(known)
        # An older request may have opened a session that is forgotten, and would open a second one.
        if not self.known_from_ms <= operation.time_ms <= stamp_ms:
            return _wrong_time(operation.time_ms, stamp_ms)
        if self._has_room(client) or self._evictable(client, stamp_ms):
            return FreshOpen()
        return Refusal(RefusalReason.TOO_MANY_SESSIONS, TOO_MANY_SESSIONS, final=False)

    def judge(
        self, client: bytes, body: EnvelopeBody, request: bytes, stamp_ms: int
    ) -> Fresh | StoredReply | Refusal:
        """Decide what to do with a request in a session."""
        session = self._all.get(body.session)
        # Session numbers are easy to guess. Another client must not use up their sequence numbers.
        if session is None or session.client != client:
            return self._judge_gone(body)
        # Clients repeat requests, and a leader can order one twice. It must be executed only once
        # (Ongaro 2014, section 6.3).
        if (reply := session.replies.get(body.sequence)) is not None:
            return reply if reply.request == request else _reused(body)
        # The answers up to `low` are deleted, so a replay would look like a new request.
        if body.sequence <= session.low:
            return _collected(body)
        if session.is_closed:
            return self._judge_gone(body)
        # A request must not run before the time that it names. Otherwise, after an eviction,
        # `_judge_gone` could wrongly say that it was never executed.
        if body.time_ms > stamp_ms:
            return _wrong_time(body.time_ms, stamp_ms)
        # A client that never acknowledges must not make us store answers without limit.
        if body.sequence > session.low_after(body.acked) + self._limits.window:
            return _ahead(body, self._limits.window)
        return Fresh(session)

    def has_expired(self, stamp_ms: int) -> bool:
        """True if `collect` has work to do."""
        return bool(self._all) and stamp_ms - _oldest(self._all).active_ms > self._limits.idle_ms

    def _has_room(self, client: bytes) -> bool:
        """True if the shared part of the budget, or the client's reserve, is not used up."""
        count = self._count
        sessions_max = self._half_budget_bytes // self._limits.session_bytes
        reserved = sessions_max // SESSIONS_RESERVED_PART // self._sites
        shared = (SESSIONS_RESERVED_PART - 1) * reserved
        if site := self.site_of.get(client):
            has_reserve = count[site + client] * SITE_CLIENTS_MAX < reserved
            return count[site] < (shared + reserved if has_reserve else shared)
        return count[_ALL] < shared or count[client] * self._clients < reserved

    def _evictable(self, client: bytes, stamp_ms: int) -> OrderedDict[int, Session] | None:
        """Choose whose oldest session a new one replaces. Returns that owner's sessions or None."""
        own_site = self.site_of.get(client, b"")
        own = (own_site, client)
        groups = self._by_owner
        held = len(groups.get(own, ()))
        if self._has_room(client):
            owners = [own] if held >= self._limits.per_client else []
        else:
            same_site = [(site, other) for site, other in groups if site == own_site]
            owners = [owner for owner in same_site if len(groups[owner]) >= held]
        until_ms = stamp_ms - self._limits.protected_ms
        idle = [owner for owner in owners if _oldest(groups[owner]).active_ms < until_ms]
        if not idle:
            return None
        largest = max(idle, key=lambda owner: (len(groups[owner]), owner))
        return groups[largest]

    def _judge_gone(self, body: EnvelopeBody) -> Refusal:
        final = body.session < self.next_number
        if final and body.time_ms >= self.known_from_ms:
            failure = Failure(SESSION_EVICTED, Reason.SESSION_EVICTED, (body.session,))
            return Refusal(RefusalReason.SESSION_EVICTED, failure, final)
        failure = Failure(Code.NOT_FOUND, Reason.SESSION_GONE, (body.session,))
        return Refusal(RefusalReason.SESSION_GONE, failure, final)

    # --- changes ---------------------------------------------------------------------------

    def collect(self, stamp_ms: int) -> None:
        """Delete expired sessions."""
        self._forget(self._all, stamp_ms - self._limits.idle_ms)

    def open(
        self, client: bytes, operation: OpenSession, reply: StoredReply, stamp_ms: int
    ) -> None:
        """Open session `next_number`. `reply` is the answer."""
        assert (client, operation.nonce) not in self._by_nonce, "a nonce opens one session"
        if sessions := self._evictable(client, stamp_ms):
            self._forget(sessions, _oldest(sessions).active_ms + 1)
        number = self.next_number
        site = self.site_of.get(client, b"")
        self._before[number] = None
        self._changed[_session_key(number)] = None
        self.next_number += 1
        self._insert(Session(number, site, client, operation.nonce, reply, stamp_ms))

    def record(self, fresh: Fresh, body: EnvelopeBody, reply: StoredReply, stamp_ms: int) -> None:
        """Store the answer to an executed request, and delete acknowledged answers."""
        session = fresh.session
        self._will_change(session)
        assert reply.results is not None, "a new reply has results"
        assert body.sequence not in session.replies, "an envelope executes once"
        self._raise_low(session, session.low_after(body.acked))
        if len(reply.results) > self._limits.reply_bytes:
            reply = self._shortened(reply)
        self._set_reply(session, body.sequence, reply)
        self._limit_reply_bytes(session, self._limits.reply_bytes)
        session.active_ms = stamp_ms
        session.is_closed = CloseSession in map(type, body.operations[-1:])
        self._all.move_to_end(session.number)
        self._by_owner[session.site, session.client].move_to_end(session.number)
        if self._answer_bytes[_ALL] > self._half_budget_bytes:
            self._limit_all_replies()
        assert len(session.replies) <= self._limits.window, "more replies than the window"

    def _insert(self, session: Session) -> None:
        own = self._by_owner.setdefault((session.site, session.client), OrderedDict())
        own[session.number] = session
        self._all[session.number] = session
        self._by_nonce[session.client, session.nonce] = session
        _add(self._count, session, 1)
        _add(self._answer_bytes, session, session.answer_bytes)

    def _forget(self, sessions: OrderedDict[int, Session], before_ms: int) -> None:
        """Delete those of `sessions` that were last used before this time."""
        while sessions and (session := _oldest(sessions)).active_ms < before_ms:
            self._will_change(session)
            self.known_from_ms = max(self.known_from_ms, session.active_ms + 1)
            self._raise_low(session, max(session.replies, default=session.low))
            own = self._by_owner[session.site, session.client]
            del own[session.number], self._all[session.number]
            del self._by_nonce[session.client, session.nonce]
            if not own:
                del self._by_owner[session.site, session.client]
            _add(self._count, session, -1)

    def _raise_low(self, session: Session, low: int) -> None:
        for sequence in range(session.low + 1, low + 1):
            self._set_reply(session, sequence, None)
        session.low = low

    def _set_reply(self, session: Session, sequence: int, reply: StoredReply | None) -> None:
        before_bytes = session.answer_bytes
        if (former := session.replies.pop(sequence, None)) is not None:
            session.kept_bytes -= len(former.results or b"")
        if reply is not None:
            session.replies[sequence] = reply
            session.kept_bytes += len(reply.results or b"")
        _add(self._answer_bytes, session, session.answer_bytes - before_bytes)
        self._changed[_reply_key(session.number, sequence)] = None

    def _limit_all_replies(self) -> None:
        """Halve the largest sessions of the largest client of the largest site, until all fit."""
        # Reading all sessions of a client is slow, so free enough for many further requests.
        sizes = self._answer_bytes
        bytes_max = self._half_budget_bytes * REPLIES_KEPT_SIXTEENTHS // SIXTEENTHS

        def rank_by_size(owner: tuple[bytes, bytes]) -> tuple[int, int, tuple[bytes, bytes]]:
            site, client = owner
            return sizes[site], sizes[site + client], owner

        while sizes[_ALL] > bytes_max:
            owner = max(self._by_owner, key=rank_by_size)
            sessions = self._by_owner[owner].values()
            half_bytes = max(session.answer_bytes for session in sessions) // REPLIES_KEPT_PART
            large = (session for session in sessions if session.answer_bytes > half_bytes)
            # A restart can reorder sessions with equal times, so the number breaks ties.
            for session in sorted(large, key=lambda session: (session.active_ms, session.number)):
                if sizes[_ALL] <= bytes_max:
                    return
                self._will_change(session)
                if session.kept_bytes:
                    self._limit_reply_bytes(session, session.kept_bytes // REPLIES_KEPT_PART)
                else:  # only markers are left. Repeated requests are then refused.
                    self._raise_low(session, max(session.replies))

    def _limit_reply_bytes(self, session: Session, bytes_max: int) -> None:
        """Shorten answers, then delete them, until the rest fits: reads first, the oldest first."""
        if session.kept_bytes <= bytes_max:
            return
        replies = session.replies
        order = sorted(replies, key=lambda n: (not replies[n].read_only, replies[n].index, n))
        for shrink in (self._shortened, _emptied):
            for sequence in order:
                if session.kept_bytes <= bytes_max:
                    return
                self._set_reply(session, sequence, shrink(replies[sequence]))

    def _shortened(self, reply: StoredReply) -> StoredReply:
        """Drop an answer's large results. Writes have priority, because reads can be repeated."""
        bytes_max = self._limits.reply_bytes // SHORT_REPLY_PART
        if reply.read_only or reply.results is None:
            return _emptied(reply)
        if len(reply.results) <= bytes_max:
            return reply
        results = decode_results(reply.results)
        markers = [Dropped(bool(writes(result))) for result in results]
        kept: list[object] = list(markers)
        marker_bytes = len(msgspec.msgpack.encode(Dropped(wrote=False)))
        more_bytes = [len(msgspec.msgpack.encode(result)) - marker_bytes for result in results]
        left_bytes = bytes_max - len(msgspec.msgpack.encode(markers))
        for at in sorted(range(len(kept)), key=lambda at: (not markers[at].wrote, more_bytes[at])):
            if more_bytes[at] <= max(0, left_bytes):
                kept[at] = results[at]
                left_bytes -= more_bytes[at]
        if left_bytes < 0 or kept == markers:
            return _emptied(reply)
        return structs.replace(reply, results=msgspec.msgpack.encode(kept))

    # --- records -----------------------------------------------------------------------------

    def drain_changes(self) -> Iterator[tuple[bytes, bytes | None]]:
        """Return the records that changed since the last call. None stands for a deleted record."""
        changed, self._changed = self._changed, {}
        return ((key, self._record_bytes(key)) for key in changed)

    def load(self, records: ReadableRecords, next_number: int, known_from_ms: int) -> None:
        """Load all sessions from these records. The next new one gets `next_number`."""
        self.next_number = next_number
        self.known_from_ms = known_from_ms
        by_number = {
            int.from_bytes(key[1:], "big"): msgspec.msgpack.decode(value, type=Session)
            for key, value in records.scan(_SESSION, _REPLY)
        }
        for key, value in records.scan(_REPLY, bytes((_REPLY[0] + 1,))):
            session = by_number[int.from_bytes(key[1:9], "big")]
            reply = msgspec.msgpack.decode(value, type=StoredReply)
            session.replies[int.from_bytes(key[9:], "big")] = reply
            session.kept_bytes += len(reply.results or b"")
        self._replace_all(by_number.values())

    def _record_bytes(self, key: bytes) -> bytes | None:
        session = self._all.get(int.from_bytes(key[1:9], "big"))
        if session is None:
            return None
        if key.startswith(_SESSION):  # the answers have their own records
            return msgspec.msgpack.encode(structs.replace(session, replies={}, kept_bytes=0))
        reply = session.replies.get(int.from_bytes(key[9:], "big"))
        return None if reply is None else msgspec.msgpack.encode(reply)


def _emptied(reply: StoredReply) -> StoredReply:
    return structs.replace(reply, results=None)


def _session_key(number: int) -> bytes:
    return _SESSION + number.to_bytes(8, "big")


def _reply_key(number: int, sequence: int) -> bytes:
    return b"".join((_REPLY, number.to_bytes(8, "big"), sequence.to_bytes(8, "big")))


def _oldest(sessions: OrderedDict[int, Session]) -> Session:
    return next(iter(sessions.values()))


def _add(counts: Counter[bytes], session: Session, change: int) -> None:
    for owner in (session.site + session.client, session.site, _ALL):
        counts[owner] += change
        if not counts[owner]:
            del counts[owner]


def _wrong_time(time_ms: int, stamp_ms: int) -> Refusal:
    failure = Failure(Code.FAILED_PRECONDITION, Reason.WRONG_TIME, (time_ms, stamp_ms))
    return Refusal(RefusalReason.CLOCK, failure, final=time_ms < stamp_ms)


def _reused(body: EnvelopeBody) -> Refusal:
    failure = Failure(
        Code.FAILED_PRECONDITION, Reason.SEQUENCE_REUSED, (body.sequence, body.session)
    )
    return Refusal(RefusalReason.SEQUENCE_REUSED, failure)


def _collected(body: EnvelopeBody) -> Refusal:
    failure = Failure(
        Code.FAILED_PRECONDITION, Reason.SEQUENCE_COLLECTED, (body.sequence, body.session)
    )
    return Refusal(RefusalReason.SEQUENCE_COLLECTED, failure)


def _ahead(body: EnvelopeBody, window: int) -> Refusal:
    failure = Failure(
        Code.FAILED_PRECONDITION, Reason.SEQUENCE_AHEAD, (body.sequence, body.session, window)
    )
    return Refusal(RefusalReason.SEQUENCE_AHEAD, failure, final=False)
