"""Client sessions: they guarantee that each request is executed at most once.

*Numbers.* The number of a session comes from a counter that only increases, so it is never used
again. A session with a lower number than the counter that isn't open will never be open again.

*Opening.* OpenSession contains a nonce, and a time that the client has learned from the members. It
is accepted only within `open_tolerance_ms` of that time. As long as it could be accepted again,
the pair (client, nonce) is remembered, even if the session was closed in the meantime. A session
expires only after more than twice the tolerance, when its nonce is too old. A repeated OpenSession
therefore finds the session that it opened before, or is refused. It never opens a second one.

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

*Budget.* A full store still accepts sessions, so they have a budget beside the quota: an eighth of
it. One half is for the answers of all sessions. Beyond it, the client that keeps the most loses
answers. The other half limits the number of sessions, and a quarter of that is reserved, in equal
parts for each client. With sites, each site has an equal share of both halves. A session remembers
its site, so new client keys don't give a site more.

*Expiry.* A session expires after `idle_ms` of agreed time without a new request. Refused and
repeated requests do not count as activity.
"""

from __future__ import annotations

import heapq
from collections import Counter, OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

import msgspec
from msgspec import Struct, field, structs

from dwcp._session.outcomes import writes
from dwcp.wire.codes import Code
from dwcp.wire.envelope import EnvelopeBody, decode_results
from dwcp.wire.operations import Dropped, Failure, OpenSession
from dwcp.wire.records import EpochRecord
from dwcp.wire.sites import SITE_CLIENTS_MAX, sites_of
from dwcp_replica.store.records import Reading

SHORT_SHARE: Final = 8
"""A shortened answer keeps at most this fraction of a session's limit."""

BUDGET_BYTES_MIN: Final = 8 * 1024**2
RECORD_BYTES: Final = 200
"""The stored size of an answer without its results. A session takes twice as much."""

_SESSION: Final = b"\x01"
_REPLY: Final = b"\x02"
"""The kinds of records that this module uses. store.py lists all kinds."""


class RefusalReason(StrEnum):
    """Why an envelope was refused. Also used as a metric label."""

    MALFORMED = "malformed"
    TOO_LARGE = "too-large"
    UNKNOWN_CLIENT = "unknown-client"
    SESSION_GONE = "session-gone"
    SEQUENCE_REUSED = "sequence-reused"
    SEQUENCE_COLLECTED = "sequence-collected"
    SEQUENCE_AHEAD = "sequence-ahead"
    CLOCK = "clock"
    TOO_MANY_SESSIONS = "too-many-sessions"


@dataclass(frozen=True, slots=True)
class SessionLimits:
    """Limits of sessions. All replicas must use the same values.

    - `open_tolerance_ms`: how much the time in an OpenSession may differ from the agreed time. Ten
      minutes allow for members that are behind, and for requests that wait a long time. Closed
      sessions must be remembered for up to twice this time.
    - `closed_per_client`: how many closed sessions are remembered. This allows a client to open 13
      short sessions a second, and takes at most about 32 MiB per client.
    """

    open_tolerance_ms: int = 10 * 60 * 1000
    idle_ms: int = 60 * 60 * 1000
    per_client: int = 256
    closed_per_client: int = 16384
    window: int = 64
    reply_bytes: int = 1024 * 1024
    closing_reply_bytes: int = 1024

    def __post_init__(self) -> None:
        assert self.idle_ms > 2 * self.open_tolerance_ms, "an expired nonce could be accepted"


class StoredReply(Struct, frozen=True, array_like=True):
    """The first answer to a request. `results` is None if it was deleted."""

    request: bytes
    index: int
    revision: int
    read_only: bool
    results: bytes | None


class Session(Struct):
    """An open or closed session. `replies` has an answer for each executed request above `low`."""

    number: int
    client: bytes
    nonce: bytes
    time_ms: int
    opened: StoredReply
    active_ms: int
    low: int = 0
    replies: dict[int, StoredReply] = field(default_factory=dict)
    kept_bytes: int = 0
    closing: tuple[int, StoredReply] | None = None
    site: bytes = b""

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


@dataclass(frozen=True, slots=True)
class Answered:
    """The request was executed before. `reply` is the stored answer."""

    reply: StoredReply


@dataclass(frozen=True, slots=True)
class Refused:
    """The request is not executed. If `final`, it never will be."""

    reason: RefusalReason
    failure: Failure
    final: bool


Verdict = Fresh | FreshOpen | Reopened | Answered | Refused


class Sessions:
    """All sessions.

    `judge` and `judge_open` only decide, and the other methods change the state.
    """

    def __init__(self, limits: SessionLimits) -> None:
        self.next_number = 1
        self._limits = limits
        self._changed: dict[bytes, None] = {}
        self._before: dict[int, tuple[Session, bool] | None] = {}
        """The sessions that changed since `mark`, as they were, and whether they were closed."""
        self._number_before = 1
        self._half_budget_bytes, self._clients = BUDGET_BYTES_MIN // 2, 1
        self.site_of: dict[bytes, bytes] = {}
        """By client. A site with a new key starts afresh: a thief may have used up its share."""
        self._sites = 1
        self._clear()

    def enter(self, record: EpochRecord) -> None:
        """Start an epoch: its quota and its clients determine the budget."""
        self._half_budget_bytes = max(record.parameters.quota_bytes // 8, BUDGET_BYTES_MIN) // 2
        self._clients = max(1, len(record.clients))
        self.site_of = {}
        if (sites := sites_of(record)) is not None:
            keys = {site.name: b"site" + site.key for site in sites.policy.sites}
            self.site_of = {client: keys[name] for client, name in sites.owners()}
            self._sites = len(keys)

    def _clear(self) -> None:
        self._open: OrderedDict[int, Session] = OrderedDict()
        """By session number. The session that was idle for the longest time comes first."""
        self._closed: dict[int, Session] = {}
        self._closed_until: list[tuple[int, int]] = []
        """A heap of (last agreed time at which the nonce is accepted, session number)."""
        self._by_nonce: dict[tuple[bytes, bytes], Session] = {}
        self._open_count: dict[bytes, int] = {}
        self._closed_count: dict[bytes, int] = {}
        """Both by client and by site."""
        self._kept_bytes = 0

    def mark(self) -> None:
        """Set the point to which `undo` goes back."""
        self._before.clear()
        self._number_before = self.next_number

    def undo(self) -> None:
        """Undo the changes since `mark`, even if they were interrupted."""
        self.next_number = self._number_before
        if self._before:
            now = {number: (one, False) for number, one in self._open.items()}
            now |= {number: (one, True) for number, one in self._closed.items()}
            self._replace_all([pair for pair in (now | self._before).values() if pair is not None])

    def _will_change(self, session: Session) -> None:
        copy = structs.replace(session, replies=session.replies.copy())
        self._before.setdefault(session.number, (copy, session.number in self._closed))

    # --- decisions -------------------------------------------------------------------------

    def judge_open(
        self, client: bytes, operation: OpenSession, request: bytes, stamp_ms: int
    ) -> FreshOpen | Reopened | Answered | Refused:
        """Decide what to do with a request that opens a session. `stamp_ms` is the agreed time."""
        if (known := self._by_nonce.get((client, operation.nonce))) is not None:
            same = known.opened.request == request
            return Answered(known.opened) if same else Reopened(known)
        tolerance_ms = self._limits.open_tolerance_ms
        # Nonces are remembered only this long. A replayed older request would open a second
        # session.
        if abs(stamp_ms - operation.time_ms) > tolerance_ms:
            return Refused(
                RefusalReason.CLOCK,
                Failure(
                    Code.FAILED_PRECONDITION,
                    f"the request names the time {operation.time_ms} ms, and the cluster's "
                    f"agreed time is {stamp_ms} ms. They differ by more than {tolerance_ms} "
                    "ms: connect again to learn the time, then open a session with a new nonce",
                ),
                final=operation.time_ms < stamp_ms,
            )
        return self._check_counts(client) or FreshOpen()

    def judge(
        self, client: bytes, body: EnvelopeBody, request: bytes
    ) -> Fresh | Answered | Refused:
        """Decide what to do with a request in a session."""
        session = self._open.get(body.session)
        # Session numbers are easy to guess. Another client must not use up their sequence numbers.
        if session is None or session.client != client:
            return self._judge_gone(client, body, request)
        # Clients repeat requests, and a leader can order one twice. It must be executed only once
        # (Ongaro 2014, section 6.3).
        if (reply := session.replies.get(body.sequence)) is not None:
            return Answered(reply) if reply.request == request else _reused(body)
        # The answers up to `low` are deleted, so a replay would look like a new request.
        if body.sequence <= session.low:
            return _collected(body)
        # A client that never acknowledges must not make us store answers without limit.
        if body.sequence > session.low_after(body.acked) + self._limits.window:
            return _ahead(body, self._limits.window)
        return Fresh(session)

    def has_expired(self, stamp_ms: int) -> bool:
        """True if `collect` has work to do."""
        oldest = next(iter(self._open.values()), None)
        if oldest is not None and stamp_ms - oldest.active_ms > self._limits.idle_ms:
            return True
        return bool(self._closed_until) and self._closed_until[0][0] < stamp_ms

    def _check_counts(self, client: bytes) -> Refused | None:
        limits = self._limits
        if self._open_count.get(client, 0) >= limits.per_client:
            advice = (
                f"this client has {limits.per_client} open sessions, the most allowed: close "
                "some, share one among tasks, or wait until idle ones expire "
                f"({limits.idle_ms // 60_000} min)"
            )
        elif self._closed_count.get(client, 0) >= limits.closed_per_client:
            advice = (
                f"this client closed {limits.closed_per_client} sessions within minutes, "
                "which is the limit: keep a session open and send many envelopes in it"
            )
        elif not self._has_room(client):
            advice = (
                "the cluster has no room for more sessions of this client: close some, keep one "
                "open instead of opening many, or raise the quota"
            )
        else:
            return None
        return Refused(
            RefusalReason.TOO_MANY_SESSIONS, Failure(Code.RESOURCE_EXHAUSTED, advice), final=False
        )

    def _has_room(self, client: bytes) -> bool:
        """True if the shared part of the budget, or the client's reserve, is not used up."""
        open_bytes = (2 + self._limits.window) * RECORD_BYTES
        closed_bytes = 2 * RECORD_BYTES + self._limits.closing_reply_bytes
        all_bytes = len(self._open) * open_bytes + len(self._closed) * closed_bytes
        own_bytes = self._open_count.get(client, 0) * open_bytes
        own_bytes += self._closed_count.get(client, 0) * closed_bytes
        reserved_bytes = self._half_budget_bytes // 4
        if site := self.site_of.get(client):
            all_bytes = self._open_count.get(site, 0) * open_bytes
            all_bytes += self._closed_count.get(site, 0) * closed_bytes
            reserved_bytes //= self._sites
            has_reserve = own_bytes * SITE_CLIENTS_MAX < reserved_bytes
            return all_bytes < (4 if has_reserve else 3) * reserved_bytes
        return all_bytes < 3 * reserved_bytes or own_bytes * self._clients < reserved_bytes

    def _judge_gone(self, client: bytes, body: EnvelopeBody, request: bytes) -> Answered | Refused:
        closed = self._closed.get(body.session)
        if closed is not None and closed.client == client and closed.closing is not None:
            sequence, reply = closed.closing
            if sequence == body.sequence and reply.request == request:
                return Answered(reply)
        return Refused(
            RefusalReason.SESSION_GONE,
            Failure(
                Code.NOT_FOUND,
                f"session {body.session} is not open for this client (closed, expired or never "
                "opened) and nothing was executed: open a new session",
            ),
            final=body.session < self.next_number,
        )

    # --- changes ---------------------------------------------------------------------------

    def collect(self, stamp_ms: int) -> None:
        """Delete expired sessions, and closed ones that need not be remembered any longer."""
        while self._open:
            session = next(iter(self._open.values()))
            if stamp_ms - session.active_ms <= self._limits.idle_ms:
                break
            assert stamp_ms - session.time_ms > self._limits.open_tolerance_ms, "nonce still valid"
            self._will_change(session)
            self._remove_open(session)
            self._forget(session)
        while self._closed_until and self._closed_until[0][0] < stamp_ms:
            self._will_change(self._closed[self._closed_until[0][1]])
            _, number = heapq.heappop(self._closed_until)
            session = self._closed.pop(number)
            _add(self._closed_count, session, -1)
            self._forget(session)

    def open(
        self, client: bytes, operation: OpenSession, reply: StoredReply, stamp_ms: int
    ) -> None:
        """Open session `next_number`. `reply` is the answer."""
        session = Session(
            number=self.next_number,
            client=client,
            nonce=operation.nonce,
            time_ms=operation.time_ms,
            opened=reply,
            active_ms=stamp_ms,
            site=self.site_of.get(client, b""),
        )
        assert (client, operation.nonce) not in self._by_nonce, "a nonce opens one session"
        self._before.setdefault(session.number, None)
        self.next_number += 1
        self._open[session.number] = session
        self._by_nonce[(client, operation.nonce)] = session
        _add(self._open_count, session, 1)
        self._touch(session)

    def record(self, fresh: Fresh, body: EnvelopeBody, reply: StoredReply, stamp_ms: int) -> None:
        """Store the answer to an executed request, and delete acknowledged answers."""
        session = fresh.session
        self._will_change(session)
        assert reply.results is not None, "a new reply has results"
        assert body.sequence not in session.replies, "an envelope executes once"
        for sequence in range(session.low + 1, session.low_after(body.acked) + 1):
            self._drop_reply(session, sequence)
            session.low = sequence
        if len(reply.results) > self._limits.reply_bytes:
            reply = self._shortened(reply)
        session.replies[body.sequence] = reply
        self._add_kept(session, len(reply.results or b""))
        self._changed[_reply_key(session.number, body.sequence)] = None
        self._limit_reply_bytes(session, self._limits.reply_bytes)
        self._limit_all_replies()
        session.active_ms = stamp_ms
        self._open.move_to_end(session.number)
        self._touch(session)
        assert len(session.replies) <= self._limits.window, "more replies than the window"

    def close(self, fresh: Fresh, body: EnvelopeBody, reply: StoredReply) -> None:
        """Close a session. `reply` is the answer to the request that closed it."""
        session = fresh.session
        self._will_change(session)
        self._remove_open(session)
        assert reply.results is not None, "a new reply has results"
        if len(reply.results) <= self._limits.closing_reply_bytes:
            session.closing = (body.sequence, reply)
        self._remember_closed(session)
        self._touch(session)

    def _remember_closed(self, session: Session) -> None:
        self._closed[session.number] = session
        until_ms = session.time_ms + self._limits.open_tolerance_ms
        heapq.heappush(self._closed_until, (until_ms, session.number))
        _add(self._closed_count, session, 1)

    def _remove_open(self, session: Session) -> None:
        del self._open[session.number]
        _add(self._open_count, session, -1)
        for sequence in list(session.replies):
            self._drop_reply(session, sequence)

    def _forget(self, session: Session) -> None:
        del self._by_nonce[(session.client, session.nonce)]
        self._touch(session)

    def _drop_reply(self, session: Session, sequence: int) -> None:
        reply = session.replies.pop(sequence)
        self._add_kept(session, -len(reply.results or b""))
        self._changed[_reply_key(session.number, sequence)] = None

    def _add_kept(self, session: Session, size_bytes: int) -> None:
        session.kept_bytes += size_bytes
        self._kept_bytes += size_bytes

    def _limit_all_replies(self) -> None:
        """While all answers are too large, halve a session: by largest site, client and session."""
        while self._kept_bytes > self._half_budget_bytes:
            by_client: Counter[bytes] = Counter()
            by_site: Counter[bytes] = Counter()
            for one in self._open.values():
                by_client[one.client] += one.kept_bytes
                by_site[one.site] += one.kept_bytes
            # The order of `_open` is not the same after a restart, so the number breaks ties.
            session = max(
                self._open.values(),
                key=lambda one: (
                    by_site[one.site],
                    by_client[one.client],
                    one.kept_bytes,
                    -one.number,
                ),
            )
            self._will_change(session)
            self._limit_reply_bytes(session, session.kept_bytes // 2)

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
                before = replies[sequence]
                after = replies[sequence] = shrink(before)
                self._add_kept(session, len(after.results or b"") - len(before.results or b""))
                self._changed[_reply_key(session.number, sequence)] = None

    def _shortened(self, reply: StoredReply) -> StoredReply:
        """Keep the small results of an answer, above all those of writes: reads can be repeated."""
        bytes_max = self._limits.reply_bytes // SHORT_SHARE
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

    def load(self, records: Reading, next_number: int) -> None:
        """Load all sessions from these records. The next new one gets `next_number`."""
        self.next_number = next_number
        sessions: list[tuple[Session, bool]] = []
        for key, value in records.scan(_SESSION, _REPLY):
            assert len(key) == 9, f"a session's key is {key.hex()}"
            sessions.append(_session_of(value))
        by_number = {session.number: session for session, _ in sessions}
        for key, value in records.scan(_REPLY, bytes((_REPLY[0] + 1,))):
            session = by_number[int.from_bytes(key[1:9], "big")]
            reply = msgspec.msgpack.decode(value, type=StoredReply)
            session.replies[int.from_bytes(key[9:], "big")] = reply
            session.kept_bytes += len(reply.results or b"")
        self._replace_all(sessions)

    def _replace_all(self, sessions: list[tuple[Session, bool]]) -> None:
        """Replace all sessions. Each comes with whether it is closed."""
        self._clear()
        # Sessions with equal times expire together, so their order doesn't matter.
        for session, is_closed in sorted(sessions, key=lambda pair: pair[0].active_ms):
            self._by_nonce[(session.client, session.nonce)] = session
            if is_closed:
                self._remember_closed(session)
            else:
                self._open[session.number] = session
                _add(self._open_count, session, 1)
                self._kept_bytes += session.kept_bytes

    def _touch(self, session: Session) -> None:
        self._changed[_session_key(session.number)] = None

    def _record_bytes(self, key: bytes) -> bytes | None:
        number = int.from_bytes(key[1:9], "big")
        session = self._open.get(number) or self._closed.get(number)
        if session is None:
            return None
        if key.startswith(_SESSION):
            return _session_bytes(session, is_closed=number in self._closed)
        reply = session.replies.get(int.from_bytes(key[9:], "big"))
        return None if reply is None else msgspec.msgpack.encode(reply)


def _emptied(reply: StoredReply) -> StoredReply:
    return structs.replace(reply, results=None)


def _session_key(number: int) -> bytes:
    return _SESSION + number.to_bytes(8, "big")


def _reply_key(number: int, sequence: int) -> bytes:
    return b"".join((_REPLY, number.to_bytes(8, "big"), sequence.to_bytes(8, "big")))


class _SessionRecord(Struct, frozen=True, array_like=True):
    """A session without its answers, which have their own records."""

    number: int
    client: bytes
    nonce: bytes
    time_ms: int
    opened: StoredReply
    active_ms: int
    low: int
    closing: tuple[int, StoredReply] | None
    is_closed: bool
    site: bytes = b""


def _session_bytes(session: Session, *, is_closed: bool) -> bytes:
    fields = structs.astuple(
        _SessionRecord(
            session.number,
            session.client,
            session.nonce,
            session.time_ms,
            session.opened,
            session.active_ms,
            session.low,
            session.closing,
            is_closed,
            session.site,
        )
    )
    return msgspec.msgpack.encode(fields if session.site else fields[:-1])  # keeps older digests


def _session_of(value: bytes) -> tuple[Session, bool]:
    """Decode a session's record. Returns the session, and whether it is closed."""
    record = msgspec.msgpack.decode(value, type=_SessionRecord)
    session = Session(
        number=record.number,
        client=record.client,
        nonce=record.nonce,
        time_ms=record.time_ms,
        opened=record.opened,
        active_ms=record.active_ms,
        low=record.low,
        closing=record.closing,
        site=record.site,
    )
    return session, record.is_closed


def _add(counts: dict[bytes, int], session: Session, change: int) -> None:
    for owner in filter(None, (session.client, session.site)):
        count = counts.get(owner, 0) + change
        assert count >= 0, "a count of sessions fell below 0"
        if count:
            counts[owner] = count
        else:
            del counts[owner]


def _reused(body: EnvelopeBody) -> Refused:
    return Refused(
        RefusalReason.SEQUENCE_REUSED,
        Failure(
            Code.FAILED_PRECONDITION,
            f"sequence {body.sequence} of session {body.session} was used for another request; "
            "nothing was executed now: give every request a sequence number of its own",
        ),
        final=True,
    )


def _collected(body: EnvelopeBody) -> Refused:
    return Refused(
        RefusalReason.SEQUENCE_COLLECTED,
        Failure(
            Code.FAILED_PRECONDITION,
            f"sequence {body.sequence} of session {body.session} is already answered and "
            "collected; nothing was executed now: go on with the next sequence number",
        ),
        final=True,
    )


def _ahead(body: EnvelopeBody, window: int) -> Refused:
    return Refused(
        RefusalReason.SEQUENCE_AHEAD,
        Failure(
            Code.FAILED_PRECONDITION,
            f"sequence {body.sequence} of session {body.session} is more than {window} above the "
            "acknowledged ones, so the request was not executed: wait for the answers to earlier "
            "requests, acknowledge them, and sign this request again",
        ),
        final=False,
    )
