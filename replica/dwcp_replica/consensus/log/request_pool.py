"""Requests that wait for their place in the log.

Each signer has a share of the pool, a turn in every batch, and a timer of its own. So a client that
sends too many requests neither fills the memory nor blocks the others, and a leader cannot hide one
client's request behind those of another. Members send requests too, such as network reports. Their
shares are small.

All clients of a site count as one signer here (shares.py).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from dwcp.wire.envelope import Envelope
from dwcp.wire.records import EpochRecord
from dwcp_replica.consensus.log.shares import shares_of

PENDING_MAX: Final = 4096
PENDING_PER_CLIENT_MAX: Final = 1024
PENDING_PER_MEMBER_MAX: Final = 64
PENDING_BYTES_MAX: Final = 256 * 1024 * 1024
PENDING_BYTES_PER_CLIENT_MAX: Final = 64 * 1024 * 1024
MEMBER_REQUEST_BYTES_MAX: Final = 64 * 1024
EXECUTED_REMEMBERED_MAX: Final = 16_384

Term = tuple[int, int]
"""An epoch, and a term in it."""
IsSettled = Callable[[Envelope], bool]
"""True if the state shows that a request was answered or will never be executed."""


def _never(_envelope: Envelope) -> bool:
    return False


@dataclass(frozen=True, slots=True)
class PendingRequest:
    """A request, and the bytes that it counts for in the share of `signer`."""

    envelope: Envelope
    digest: bytes
    size: int
    signer: bytes


@dataclass(slots=True)
class _Share:
    """One signer's requests in order of arrival, and since when the first has been the first."""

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
    """The waiting requests, in order of arrival for each signer. It outlives epochs.

    Invariants:

    - A request waits until it is executed, even while it is in the log: a view change may drop it.
    - A request is offered for a proposal only while it is not in the log.
    - The number and size of the requests are limited, for each signer and in total.

    Times are the engine's (`Tick.now_ms`).
    """

    def __init__(self, is_settled: IsSettled | None = None) -> None:
        self.signers: frozenset[bytes] = frozenset()
        """The keys that may sign requests. Former ones stay: their requests may still wait."""
        self.members: frozenset[bytes] = frozenset()
        """The keys of members, present and former."""
        self.is_settled = is_settled or _never
        self.bytes = 0
        self._owners: dict[bytes, bytes] = {}
        self._waiting: dict[bytes, PendingRequest] = {}
        self._shares: OrderedDict[bytes, _Share] = OrderedDict()
        """By signer. The share whose timer has run longest comes first."""
        self._queues: OrderedDict[bytes, OrderedDict[bytes, PendingRequest]] = OrderedDict()
        """The requests that are not in the log, by signer. The next turn comes first."""
        self._in_log: set[bytes] = set()
        self._executed: OrderedDict[bytes, int] = OrderedDict()
        self._executed_count = 0
        self._term: Term = (0, 0)
        self._executed_before_term = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def is_waiting(self, digest: bytes) -> bool:
        """True if this request waits and is not settled.

        A settled one is dropped only once it is its signer's oldest, which the signer can delay.
        """
        request = self._waiting.get(digest)
        return request is not None and not self.is_settled(request.envelope)

    def enter_epoch(self, record: EpochRecord) -> None:
        """Accept requests of an epoch's clients, and of its members, which send network reports."""
        clients = {client.key for client in record.clients}
        members = {member.identity for member in record.members}
        # A site can turn a client's key into a member's. Backups would refuse its large requests,
        # and replace the honest leader that proposes one.
        for signer in sorted(self._shares.keys() & members - self.members):
            for request in list(self._shares[signer].waiting.values()):
                self._remove(request, 0)
        self.signers |= clients | members
        self.members = (self.members | members) - clients
        self._owners |= shares_of(record).owners
        # A former client that is now a member must get only one turn in each batch.
        for key in self.members & self._owners.keys():
            del self._owners[key]
            for request in [r for r in self._waiting.values() if r.envelope.client == key]:
                self._remove(request, self._shares[request.signer].since_ms)

    def knows(self, digest: bytes) -> bool:
        """True if this request waits, is in the log, or was executed recently."""
        return digest in self._waiting or digest in self._executed or digest in self._in_log

    def is_in_log(self, digest: bytes) -> bool:
        """True if this request is in an entry that is not final yet."""
        return digest in self._in_log

    def was_executed(self, digest: bytes) -> bool:
        """True if this request was executed recently, even if the store refused it."""
        return digest in self._executed

    def add(self, envelope: Envelope, now_ms: int, *, is_overdue: bool = False) -> bool:
        """Add a request. Returns False if it is already known or its signer's share is used up.

        If the pool is full, the signer with the largest share loses its newest request. An overdue
        request can also take the place of its own signer's newest one.
        """
        digest, signer = envelope.digest(), self._owners.get(envelope.client, envelope.client)
        if self.knows(digest):
            return False
        # Backups refuse an entry with a larger request of a member. A liar could otherwise make an
        # honest leader propose one, and get it replaced.
        if signer in self.members and len(envelope.body) > MEMBER_REQUEST_BYTES_MAX:
            return False
        request = PendingRequest(envelope, digest, len(envelope.body) + 128, signer)
        # If a full pool simply refused new requests, one client could lock out all others. And a
        # backup that times a request must be able to get it in, or it would blame an honest leader
        # (engine.md, Useless leaders and lying backups).
        while (loser := self._signer_to_evict(signer, request.size)) is not None:
            # Requests that are already in the log are not evicted.
            if loser not in self._queues or (loser == signer and not is_overdue):
                return False
            self._remove(next(reversed(self._queues[loser].values())), now_ms)
        share = self._shares.get(signer)
        if share is None:
            share = self._shares[signer] = _Share(now_ms)
        share.add(request)
        self._waiting[digest] = request
        self.bytes += request.size
        self._enqueue(request)
        return True

    def hurry(self, envelope: Envelope) -> None:
        """Make a waiting request the next one of its signer, because a backup is timing it."""
        queue = self._queues.get(self._owners.get(envelope.client, envelope.client))
        if queue is not None and envelope.digest() in queue:
            queue.move_to_end(envelope.digest(), last=False)

    def take(self, bytes_max: int, count_max: int) -> list[Envelope]:
        """Take the next requests to propose, in turns by signer. A member gets only one turn.

        Returns at least one if any waits.
        """
        batch: list[Envelope] = []
        size = 0
        served: dict[bytes, OrderedDict[bytes, PendingRequest]] = {}
        while self._queues and len(batch) < count_max:
            signer, queue = next(iter(self._queues.items()))
            digest, request = next(iter(queue.items()))
            if batch and size + request.size > bytes_max:
                break
            del queue[digest]
            if not queue:
                del self._queues[signer]
            # Backups refuse an entry with two requests of one member (`proposals.check_envelopes`).
            elif signer in self.members:
                served[signer] = self._queues.pop(signer)
            else:
                self._queues.move_to_end(signer)
            batch.append(request.envelope)
            size += request.size
        self._queues.update(served)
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
            self._term, self._executed_before_term = term, self._executed_count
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
        for signer in sorted(self._shares.keys() & self.members - {me}):
            for request in list(self._shares[signer].waiting.values()):
                self._remove(request, now_ms)

    def clear(self) -> None:
        """Drop all requests: they may have been executed without this replica noticing.

        Clients send them again.
        """
        self._waiting.clear()
        self._shares.clear()
        self._queues.clear()
        self._in_log.clear()
        self.bytes = 0

    @property
    def has_unproposed(self) -> bool:
        """True if there are requests that are not in the log."""
        return bool(self._queues)

    @property
    def has_unproposed_of_clients(self) -> bool:
        """True if one of them is not a member's own."""
        return not self.members.issuperset(self._queues)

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

        For each signer, a timer runs for one request at a time (Castro and Liskov 1999, section
        4.4). A long queue is thus no reason to replace the leader. If the leader ignores a request,
        that request remains its signer's oldest, whatever else is executed.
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

    def _overdue(self, before_ms: int) -> Iterator[_Share]:
        for share in self._shares.values():
            if share.since_ms >= before_ms:
                return
            yield share

    def _signer_to_evict(self, signer: bytes, size: int) -> bytes | None:
        """The signer that must give up a request before this one fits, or None if it fits."""
        shares, own = self._shares, self._shares.get(signer)
        count, size_bytes = (1, size) if own is None else (len(own.waiting) + 1, own.bytes + size)
        count_max = PENDING_PER_MEMBER_MAX if signer in self.members else PENDING_PER_CLIENT_MAX
        if count > count_max or size_bytes > PENDING_BYTES_PER_CLIENT_MAX:
            return signer
        if len(self._waiting) >= PENDING_MAX:
            largest = max(shares, key=lambda key: len(shares[key].waiting))
            return largest if len(shares[largest].waiting) > count else signer
        if self.bytes + size > PENDING_BYTES_MAX:
            largest = max(shares, key=lambda key: shares[key].bytes)
            return largest if shares[largest].bytes > size_bytes else signer
        return None

    def _enqueue(self, request: PendingRequest) -> None:
        queue = self._queues.setdefault(request.signer, OrderedDict())
        queue[request.digest] = request

    def _unqueue(self, request: PendingRequest) -> None:
        queue = self._queues.get(request.signer)
        if queue is None:
            return
        queue.pop(request.digest, None)
        if not queue:
            del self._queues[request.signer]

    def _remove(self, request: PendingRequest, now_ms: int) -> None:
        signer = request.signer
        share = self._shares[signer]
        was_timed = share.remove(request, now_ms)
        self._unqueue(request)
        del self._waiting[request.digest]
        self.bytes -= request.size
        if not share.waiting:
            del self._shares[signer]
        elif was_timed:
            self._shares.move_to_end(signer)
