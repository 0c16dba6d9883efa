"""Leases: when a lease ends, the keys attached to it are deleted.

A lease ends at a time on which the cluster agrees, its deadline. Each log entry has a timestamp.
When an entry's timestamp has reached the deadline, every replica revokes the lease before it
executes the entry. The replicas' own clocks don't matter. If no client sends requests, the primary
asks `next_due_ms` when to propose an empty entry.

To limit the cost of an entry, it ends at most LEASES_PER_ENTRY leases. The others count as ended,
too, and are deleted soon after.

*After an outage.* While the cluster is down, clients cannot renew their leases. If a lease expired
after the previous entry, and the next entry comes more than `service_gap_ms` later, there was an
outage. All leases then get their full time again. etcd does the same when it has a new leader.
"""

from __future__ import annotations

from hashlib import sha256
from itertools import islice
from typing import Final

from dwcp.wire.operations import (
    Failure,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from dwcp_replica.store import failures
from dwcp_replica.store.layout import (
    ATTACHED,
    DUE,
    LEASE,
    Lease,
    after,
    decoder,
    encode,
    number,
    signed,
    unsigned,
)
from dwcp_replica.store.mvcc import Mvcc
from dwcp_replica.store.undo import UndoRecords

TTL_MIN: Final = 2
"""In seconds. etcd also raises shorter TTLs, to a value that depends on its election timeout."""
TTL_MAX: Final = 9_000_000_000
"""In seconds. This is etcd's limit."""
LEASES_PER_ENTRY: Final = 256
KEYS_PER_ENTRY: Final = 4096
"""After an entry has deleted this many keys, further expired leases wait for the next entry."""
ID_OVERHEAD_BYTES: Final = 9

_decode_lease = decoder(Lease)


class Leases:
    """All leases. The caller ends the revision that a revocation creates."""

    def __init__(
        self, keys: Mvcc, records: UndoRecords, leases_max: int, service_gap_ms: int
    ) -> None:
        self._keys = keys
        self._records = records
        self._leases_max = leases_max
        self._service_gap_ms = service_gap_ms
        self._stamp_ms = 0
        self._next_due: tuple[int | None] | None = None
        """The cached answer of `next_due_ms`, in a tuple. None after a lease has changed."""

    def advance(self, before_ms: int, stamp_ms: int) -> None:
        """Set the agreed time, and end a limited number of expired leases."""
        self._stamp_ms = stamp_ms
        due_ms = self.next_due_ms()
        if due_ms is None or due_ms > stamp_ms:
            return
        if before_ms < due_ms < stamp_ms - self._service_gap_ms:
            self._keys.head.restarted_ms = stamp_ms
        deleted = 0
        low, high = DUE, DUE + number(stamp_ms + 1)
        for key, _ in list(islice(self._records.scan(low, high), LEASES_PER_ENTRY)):
            if deleted >= KEYS_PER_ENTRY:
                return
            self._remove_due(key)
            id_ = unsigned(key[9:])
            lease = self._get(id_)
            assert lease is not None, "what is due exists"
            if (deadline_ms := self._deadline_ms(lease)) > stamp_ms:
                self._put(id_, Lease(lease.ttl, deadline_ms))
            else:
                deleted += self._end(id_)

    def resume(self, stamp_ms: int) -> None:
        """Set the agreed time after a restart."""
        self._stamp_ms = stamp_ms

    def next_due_ms(self) -> int | None:
        """The agreed time at which the next lease may end, or None."""
        if self._next_due is None:  # cached: every entry asks, and few entries change the answer
            first = next(self._records.scan(DUE, after(DUE)), None)
            self._next_due = (None if first is None else int.from_bytes(first[0][1:9], "big"),)
        return self._next_due[0]

    # --- operations ------------------------------------------------------------------------

    def grant(self, request: LeaseGrantRequest) -> LeaseGrantResponse | Failure:
        """Create a lease."""
        head = self._keys.head
        if request.ttl > TTL_MAX:
            return failures.TTL_TOO_LARGE
        if request.id and self._get(request.id) is not None:
            return failures.LEASE_EXISTS
        if self._keys.refuses(0):
            return failures.NO_SPACE
        if head.leases >= self._leases_max:
            return failures.too_many_leases(self._leases_max)
        id_ = request.id or self._choose_id()
        ttl = max(request.ttl, TTL_MIN)
        self._put(id_, Lease(ttl, self._stamp_ms + ttl * 1000))
        head.leases += 1
        return LeaseGrantResponse(id_, ttl)

    def revoke(self, request: LeaseRevokeRequest) -> LeaseRevokeResponse | Failure:
        """End a lease and delete its keys."""
        lease = self._get(request.id)
        if lease is None:
            return failures.LEASE_NOT_FOUND
        self._remove_due(DUE + number(lease.deadline_ms) + signed(request.id))
        return LeaseRevokeResponse(self._end(request.id))

    def keep_alive(self, request: LeaseKeepAliveRequest) -> LeaseKeepAliveResponse:
        """Renew a lease for its full time."""
        lease = self._alive(request.id)
        if lease is None:
            return LeaseKeepAliveResponse(request.id)
        self._remove_due(DUE + number(lease.deadline_ms) + signed(request.id))
        self._put(request.id, Lease(lease.ttl, self._stamp_ms + lease.ttl * 1000))
        return LeaseKeepAliveResponse(request.id, lease.ttl)

    def time_to_live(
        self, request: LeaseTimeToLiveRequest, answer_bytes_max: int
    ) -> LeaseTimeToLiveResponse | Failure:
        """Return a lease's remaining time, rounded up to seconds, and its keys if requested."""
        lease = self._alive(request.id)
        if lease is None:
            return LeaseTimeToLiveResponse(request.id)
        keys = self.attached(request.id) if request.keys else ()
        if sum(map(len, keys)) > answer_bytes_max:
            return failures.too_large(answer_bytes_max)
        left_ms = self._deadline_ms(lease) - self._stamp_ms
        return LeaseTimeToLiveResponse(request.id, -(-left_ms // 1000), lease.ttl, keys)

    def list(self, answer_bytes_max: int) -> LeaseLeasesResponse | Failure:
        """List the ids of all leases."""
        if self._keys.head.leases * ID_OVERHEAD_BYTES > answer_bytes_max:
            return failures.too_large(answer_bytes_max)
        now = DUE + number(self._stamp_ms + 1)
        due = (unsigned(key[9:]) for key, _ in self._records.scan(DUE, now))
        still = tuple(id_ for id_ in due if self._alive(id_) is not None)
        later = (unsigned(key[9:]) for key, _ in self._records.scan(now, after(DUE)))
        return LeaseLeasesResponse((*still, *later))

    def attached(self, id_: int) -> tuple[bytes, ...]:
        """The keys that belong to a lease."""
        prefix = ATTACHED + signed(id_)
        keys: list[bytes] = []
        for key in self._records.keys(prefix, after(prefix)):
            self._keys.meter.charge(1)
            keys.append(key[9:])
        return tuple(keys)

    def forget(self) -> None:
        """Drop what was derived from the records, because changes were undone."""
        self._next_due = None

    # --- inside -------------------------------------------------------------------------------

    def _get(self, id_: int) -> Lease | None:
        data = self._records.get(LEASE + signed(id_))
        return None if data is None else _decode_lease(data)

    def _alive(self, id_: int) -> Lease | None:
        lease = self._get(id_)
        return lease if lease is not None and self._deadline_ms(lease) > self._stamp_ms else None

    def _put(self, id_: int, lease: Lease) -> None:
        self._records.set(LEASE + signed(id_), encode(lease))
        self._records.set(DUE + number(lease.deadline_ms) + signed(id_), b"")
        self._next_due = None

    def _remove_due(self, key: bytes) -> None:
        self._records.remove(key)
        self._next_due = None

    def _deadline_ms(self, lease: Lease) -> int:
        """The actual deadline.

        The stored one may be older than an outage, and is updated when it is due.
        """
        return max(lease.deadline_ms, self._keys.head.restarted_ms + lease.ttl * 1000)

    def _end(self, id_: int) -> int:
        """Delete a lease and its keys in one revision. Returns the number of keys.

        The caller has removed the lease from DUE.
        """
        keys = self.attached(id_)
        for key in keys:
            self._keys.delete(key)
        self._keys.end_revision()
        self._records.remove(LEASE + signed(id_))
        self._keys.head.leases -= 1
        return len(keys)

    def _choose_id(self) -> int:
        """Choose an unused positive id that clients are unlikely to choose themselves."""
        head = self._keys.head
        while True:
            head.leases_granted += 1
            digest = sha256(b"lease" + number(head.leases_granted)).digest()
            id_ = int.from_bytes(digest[:8], "big") >> 1
            if id_ and self._get(id_) is None:
                return id_
