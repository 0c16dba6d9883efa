"""Requests that wait for their place in the log.

Each owner has a share of the pool, a turn in every batch, and a timer of its own. So a client that
sends too many requests neither fills the memory nor blocks the others, and a leader cannot hide one
client's request behind those of another. Members send requests too, such as network reports. Their
shares are small.

An owner is a site, a client or a member (shares.py).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Final

from dwcp.limits import FairQueue, Owner
from dwcp.wire.constants import MEMBER_REQUEST_BYTES_MAX
from dwcp.wire.envelope import Envelope
from dwcp.wire.records import EpochRecord
from dwcp_replica.consensus.log.shares import shares_of

PENDING_MAX: Final = 4096
PENDING_PER_CLIENT_MAX: Final = 1024
PENDING_PER_MEMBER_MAX: Final = 64
PENDING_BYTES_MAX: Final = 256 * 1024 * 1024
PENDING_BYTES_PER_CLIENT_MAX: Final = 64 * 1024 * 1024
EXECUTED_REMEMBERED_MAX: Final = 16_384

Term = tuple[int, int]
"""An epoch, and a term in it."""
IsSettled = Callable[[Envelope], bool]
"""True if the state shows that a request was answered or will never be executed."""


def _never(_envelope: Envelope) -> bool:
    return False


def _size(envelope: Envelope) -> int:
    return len(envelope.body) + 128


@dataclass(frozen=True, slots=True, eq=False)
class PendingRequest:
    """A request, and the bytes that it counts for in the share of `owner`."""

    envelope: Envelope
    digest: bytes
    size: int
    owner: Owner


@dataclass(slots=True)
class _OwnerQueue:
    """One owner's requests in order of arrival, and since when the first has been the first."""

    since_ms: int
    waiting: OrderedDict[bytes, PendingRequest] = field(default_factory=OrderedDict)
    bytes: int = 0

    @property
    def head(self) -> PendingRequest:
        return next(iter(self.waiting.values()))

    def add(self, request: PendingRequest) -> None:
        self.waiting[request.digest] = request
        self.bytes += request.size

    def remove(self, request: PendingRequest, now_ms: int) -> bool:
        """Remove a request. Returns True if it was the first, so that the timer starts again."""
        was_timed = self.head is request
        del self.waiting[request.digest]
        self.bytes -= request.size
        # Only the oldest request restarts the timer. Otherwise a leader could ignore it forever, as
        # long as it orders later requests of the same client.
        if was_timed:
            self.since_ms = now_ms
        return was_timed


class RequestPool:
    """The waiting requests, in order of arrival for each owner. It outlives epochs.

    Invariants:

    - A request waits until it is executed, even while it is in the log: a view change may drop it.
    - A request is offered for a proposal only while it is not in the log.
    - The number and size of the requests are limited, for each owner and in total.

    Times are the engine's (`Tick.now_ms`).
    """

    def __init__(self, is_settled: IsSettled | None = None) -> None:
        self.signers: frozenset[bytes] = frozenset()
        """The keys that may sign requests. Former ones stay: their requests may still wait."""
        self.members: frozenset[bytes] = frozenset()
        """The keys of members, present and former."""
        self.is_settled = is_settled or _never
        self.bytes = 0
        self._owners: dict[bytes, Owner] = {}
        self._waiting: dict[bytes, PendingRequest] = {}
        self._shares: OrderedDict[Owner, _OwnerQueue] = OrderedDict()
        """By owner. The share whose timer has run longest comes first."""
        self._queue: FairQueue[Owner, PendingRequest] = FairQueue()
        """The requests that are not in the log."""
        self._queued: set[PendingRequest] = set()
        self._in_log: set[bytes] = set()
        self._executed: OrderedDict[bytes, int] = OrderedDict()
        self._executed_count = 0
        self._term: Term = (0, 0)
        self._executed_before_term = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def is_waiting(self, digest: bytes) -> bool:
        """True if this request waits and is not settled.

        A settled one is dropped only once it is its owner's oldest, which the owner can delay.
        """
        request = self._waiting.get(digest)
        return request is not None and not self.is_settled(request.envelope)

    def enter_epoch(self, record: EpochRecord) -> None:
        """Accept requests of an epoch's clients, and of its members, which send network reports."""
        clients = {client.key for client in record.clients}
        members = {member.identity for member in record.members}
        self.signers |= clients | members
        self.members = (self.members | members) - clients
        self._owners |= {key: shares_of(record).owner(key) for key in clients}
        # A site can turn a client's key into a member's. Backups would refuse its large requests,
        # or two in one entry, and replace the honest leader that proposes them.
        for request in list(self._waiting.values()):
            if request.envelope.client in self.members and request.owner.kind != "member":
                self._remove(request, self._shares[request.owner].since_ms)

    def has_room(self, envelope: Envelope, spare: int) -> bool:
        """True if this request is known, or if it fits and leaves its owner `spare` more places."""
        owner = self._owner(envelope.client)
        fits = self._owner_to_evict(owner, _size(envelope), spare) != owner
        return fits or self.knows(envelope.digest())

    def knows(self, digest: bytes) -> bool:
        """True if this request waits, is in the log, or was executed recently."""
        return digest in self._waiting or digest in self._executed or digest in self._in_log

    def is_in_log(self, digest: bytes) -> bool:
        """True if this request is in an entry that is not final yet."""
        return digest in self._in_log

    def find(self, digests: Iterable[bytes]) -> list[Envelope]:
        """Those of these requests that wait."""
        return [self._waiting[digest].envelope for digest in digests if digest in self._waiting]

    def add(self, envelope: Envelope, now_ms: int, *, is_overdue: bool = False) -> bool:
        """Add a request. Returns False if it is already known or its owner's share is used up.

        If the pool is full, the owner with the largest share loses its newest request. An overdue
        request can also take the place of its own owner's newest one.
        """
        digest = envelope.digest()
        owner = self._owner(envelope.client)
        if self.knows(digest):
            return False
        # Backups refuse an entry with a larger request of a member. A liar could otherwise make an
        # honest leader propose one, and get it replaced.
        if owner.kind == "member" and len(envelope.body) > MEMBER_REQUEST_BYTES_MAX:
            return False
        request = PendingRequest(envelope, digest, _size(envelope), owner)
        # If a full pool simply refused new requests, one client could lock out all others. And a
        # backup that times a request must be able to get it in, or it would blame an honest leader
        # (engine.md, Useless leaders and lying backups).
        while (loser := self._owner_to_evict(owner, request.size)) is not None:
            # Requests that are already in the log are not evicted.
            if loser not in self._queue.lines or (loser == owner and not is_overdue):
                return False
            self._remove(self._queue.lines[loser][-1], now_ms)
        share = self._shares.get(owner)
        if share is None:
            share = self._shares[owner] = _OwnerQueue(now_ms)
        share.add(request)
        self._waiting[digest] = request
        self.bytes += request.size
        self._enqueue(request)
        return True

    def hurry(self, envelope: Envelope) -> None:
        """Make a waiting request the next one of its owner, because a backup is timing it."""
        request = self._waiting.get(envelope.digest())
        if request is not None and request in self._queued:
            self._unqueue(request)
            self._enqueue(request, is_urgent=True)

    def take(self, bytes_max: int, count_max: int) -> list[Envelope]:
        """Take the next requests to propose, in turns by owner. A member gets only one turn.

        Returns at least one if any waits.
        """
        batch: list[Envelope] = []
        size = 0
        later: dict[Owner, list[PendingRequest]] = {}
        while self._queue and len(batch) < count_max:
            owner, request = self._queue.peek()
            if owner in later:
                later[owner].append(self._queue.pop(cost=0)[1])
                continue
            if batch and size + request.size > bytes_max:
                break
            self._unqueue(request)
            self._queue.charge(owner, 1)
            # Backups refuse an entry with two requests of one member (`proposals.check_envelopes`).
            if owner.kind == "member":
                later[owner] = []
            batch.append(request.envelope)
            size += request.size
        for request in chain(*later.values()):
            self._queue.put(request.owner, request)
        return batch

    def proposed(self, digests: Iterable[bytes]) -> None:
        """These requests are in the log now, so they are not proposed again."""
        for digest in digests:
            self._in_log.add(digest)
            request = self._waiting.get(digest)
            if request is not None:
                self._unqueue(request)

    def dropped(self, digests: Iterable[bytes]) -> None:
        """These requests were removed from the log.

        If they still wait, they can be proposed again.
        """
        for digest in digests:
            self._in_log.discard(digest)
            request = self._waiting.get(digest)
            if request is not None:
                self._enqueue(request)

    def executed(self, digests: Iterable[bytes], term: Term, now_ms: int) -> None:
        """These requests were executed, in an entry of `term`."""
        if term != self._term:
            self._term = term
            self._executed_before_term = self._executed_count
        for digest in digests:
            self._in_log.discard(digest)
            request = self._waiting.get(digest)
            if request is not None:
                self._remove(request, now_ms)
            self._executed_count += 1
            self._executed[digest] = self._executed_count
            self._executed.move_to_end(digest)
        # Forgetting is safe. If an old request is ordered again, the store's sessions keep it from
        # being executed twice (engine.md, Exactly once).
        while len(self._executed) > EXECUTED_REMEMBERED_MAX:
            self._executed.popitem(last=False)

    def drop_settled(self, before_ms: int, now_ms: int) -> None:
        """Drop the settled requests whose timers began before `before_ms`.

        A leader rightly ignores them, so they must not count against it.
        """
        for share in list(self._overdue(before_ms)):
            while share.waiting and self.is_settled(share.head.envelope):
                self._remove(share.head, now_ms)

    def drop_other_members(self, me: bytes, now_ms: int) -> None:
        """Drop the requests of other members. Only they and the leader keep those."""
        for owner in sorted(self._shares.keys() & map(self._owner, self.members - {me})):
            for request in list(self._shares[owner].waiting.values()):
                self._remove(request, now_ms)

    def clear(self) -> None:
        """Drop all requests: they may have been executed without this replica noticing.

        Clients send them again.
        """
        self._waiting.clear()
        self._shares.clear()
        self._queue = FairQueue()
        self._queued = set()
        self._in_log.clear()
        self.bytes = 0

    @property
    def has_unproposed(self) -> bool:
        """True if there are requests that are not in the log."""
        return bool(self._queue)

    @property
    def has_unproposed_of_clients(self) -> bool:
        """True if one of them is not a member's own."""
        return any(owner.kind != "member" for owner in self._queue.lines)

    def stale(self, digest: bytes, term: Term) -> bool:
        """True if the leader of `term` must know that this request is in the log or executed.

        Only the newer half of the remembered requests counts. Otherwise, a backup would refuse a
        request that the leader has just forgotten. Earlier terms do not count either: the state
        has no trace of a refused request, so a leader that has restarted since takes it for new.
        """
        known = max(self._executed_before_term, self._executed_count - EXECUTED_REMEMBERED_MAX // 2)
        is_recent = term == self._term and self._executed.get(digest, 0) > known
        return is_recent or digest in self._in_log

    def oldest_ms(self) -> int | None:
        """When the timer began that has run longest, or None.

        For each owner, a timer runs for one request at a time (Castro and Liskov 1999, section
        4.4). A long queue is thus no reason to replace the leader. If the leader ignores a request,
        that request remains its owner's oldest, whatever else is executed.
        """
        for share in self._shares.values():
            return share.since_ms
        return None

    def overdue(self, before_ms: int) -> list[Envelope]:
        """The requests whose timers began before `before_ms`, unless they are in the log."""
        heads = (share.head for share in self._overdue(before_ms))
        return [head.envelope for head in heads if head.digest not in self._in_log]

    def waiting(self, limit: int) -> list[Envelope]:
        """The oldest waiting requests that are not in the log."""
        unordered = (
            request.envelope
            for request in self._waiting.values()
            if request.digest not in self._in_log
        )
        return list(islice(unordered, limit))

    def _overdue(self, before_ms: int) -> Iterator[_OwnerQueue]:
        for share in self._shares.values():
            if share.since_ms >= before_ms:
                return
            yield share

    def _owner(self, key: bytes) -> Owner:
        # Not by a member's name: the rules for its requests apply to each key that it has had.
        if key in self.members:
            return Owner("member", key.hex())
        return self._owners.get(key) or Owner("client", key.hex())

    def _owner_to_evict(self, owner: Owner, size: int, spare: int = 0) -> Owner | None:
        """The owner that must give up a request before this one fits, or None if it fits."""
        shares = self._shares
        own = self._shares.get(owner)
        count, size_bytes = (1, size) if own is None else (len(own.waiting) + 1, own.bytes + size)
        count_max = PENDING_PER_MEMBER_MAX if owner.kind == "member" else PENDING_PER_CLIENT_MAX
        if count + spare > count_max or size_bytes > PENDING_BYTES_PER_CLIENT_MAX:
            return owner
        if len(self._waiting) >= PENDING_MAX:
            largest = max(shares, key=lambda key: len(shares[key].waiting))
            return largest if len(shares[largest].waiting) > count else owner
        if self.bytes + size > PENDING_BYTES_MAX:
            largest = max(shares, key=lambda key: shares[key].bytes)
            return largest if shares[largest].bytes > size_bytes else owner
        return None

    def _enqueue(self, request: PendingRequest, *, is_urgent: bool = False) -> None:
        if request not in self._queued:
            self._queued.add(request)
            self._queue.put(request.owner, request, is_urgent=is_urgent)

    def _unqueue(self, request: PendingRequest) -> None:
        if request in self._queued:
            self._queued.remove(request)
            self._queue.remove(request.owner, request)

    def _remove(self, request: PendingRequest, now_ms: int) -> None:
        owner = request.owner
        share = self._shares[owner]
        was_timed = share.remove(request, now_ms)
        self._unqueue(request)
        del self._waiting[request.digest]
        self.bytes -= request.size
        if not share.waiting:
            del self._shares[owner]
        elif was_timed:
            self._shares.move_to_end(owner)
