"""Decides when a member votes that leases have expired. The caller passes the time.

No single clock is trusted, so a lease ends only when enough members vote for that in the log
(kv/leases.py). Each member keeps two timers for a lease: one for half of its time, and one for its
end.

A member starts the timers when it finds a renewal in its own state. That is after the client has
sent the renewal, so a timer never ends early, whatever the leader does.

*Outages.* Clients cannot renew their leases without a quorum, so a member votes only while it hears
from one. After a long silence or a restart, the member gives all leases their full time again. A
leader cannot fake an outage, because the members hear each other directly.

*Held renewals.* A member does not vote on a lease while a renewal of it waits in its request pool.
A leader that holds a renewal back must therefore order it or be replaced before the lease can end.

*Idle clusters.* If no entry has come for a while, a member sends a vote even if it is empty. The
cluster's clock needs entries to keep running (consensus/state/cluster_clock.py), and so does
everything that the store does by age.

*Limits.* One vote is on its way at a time. It is a request like a client's, so a leader that
ignores it is replaced. The leases' owners share the room in a vote equally.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from typing import Final

import msgspec

from dwcp.wire.constants import AHEAD_MS, RENEWALS_PER_VOTE
from dwcp.wire.envelope import Envelope, decode_body
from dwcp.wire.operations import LeaseKeepAliveRequest
from dwcp.wire.reports import LeaseVote, Renewal, Renewals
from dwcp.wire.signing import Signer
from dwcp_replica.consensus.replica import Replica
from dwcp_replica.store.kv.access import AccessTable
from dwcp_replica.store.kv.keystore import KeyStore
from dwcp_replica.store.kv.leases import Voters, vote_of
from dwcp_replica.store.member_operations import member_envelope
from dwcp_replica.store.store import Store

POLL_MS: Final = 50
"""The shortest time from one `poll` to `due_ms`."""
REST_MS: Final = 500
"""The time between two polls while no timer is due."""
GAP_MS: Final = 100
"""The minimum time between two votes."""
GIVE_UP_MS: Final = 10_000
"""After this long, a new vote replaces one that was not counted, since it may have failed."""
OUTAGE_MS_MIN: Final = 3000
"""A silence is an outage after this long, or after 1.5 request timeouts if that is longer."""
IDLE_MS: Final = AHEAD_MS // 2
"""After this long without an entry, a member sends a vote."""
RENEWALS_PER_POLL: Final = 4096
"""Limits the work after a start, when all leases are new to the member."""

_Timers = list[tuple[int, int, int]]
"""A heap of timers. Each is (when to vote, number of the renewal, id of the lease).

They are plain tuples for speed, because every renewal creates two. These are their positions:
"""
_DUE_MS: Final = 0
_RENEWAL: Final = 1
_LEASE_ID: Final = 2

_Kind = tuple[bool, bytes]
"""Names a heap: (True for expiry timers or False for halfway timers, the leases' owner)."""


class LeaseVoter:
    """The timers of one member. They are in memory only, so a restart begins them again."""

    def __init__(self, genesis: bytes, core: Replica, store: Store) -> None:
        self._genesis = genesis
        self._core = core
        self._store = store
        self._replay_upto = core.status().final
        self._polled_ms: int | None = None
        self._epoch = 0
        self._sequence = 0
        self._sent_ms = 0
        self._waiting: dict[bytes, frozenset[int]] = {}
        """The leases that each waiting request renews, by its signature."""
        self._start_over(0)

    def _start_over(self, now_ms: int) -> None:
        """Give all leases their full time."""
        self._since_ms = now_ms
        self._seen = 0
        """The renewals up to this number have timers."""
        self._latest: dict[int, int] = {}
        """The newest known renewal of each lease. Timers of earlier renewals can be dropped."""
        self._store.key_store.leases.forget_taken()
        self._applied = self._store.applied_index
        self._applied_ms = now_ms
        self._timers: defaultdict[_Kind, _Timers] = defaultdict(list)
        self._counted: defaultdict[_Kind, _Timers] = defaultdict(list)
        """Timers whose votes are in the state. They are needed again if the members change."""
        self._first: int | None = None
        """The sequence number of the first vote since the timers were started over."""
        self._sent: Envelope | None = None

    def has_news(self) -> bool:
        """True if `poll` should be called before `due_ms`, to start the timers of renewals."""
        return (
            not self._store.is_fetching_state
            and self._store.key_store.keys.head.renewals > self._seen
        )

    def due_ms(self) -> int:
        """When `poll` should be called next."""
        soon_ms = (self._polled_ms or 0) + POLL_MS
        # Round up to a multiple of REST_MS, when other periodic tasks wake up too.
        late_ms = soon_ms + -soon_ms % REST_MS
        if self.has_news() or not self._hears_quorum():
            return soon_ms
        timers_ms = [heap[0][_DUE_MS] for heap in self._timers.values() if heap]
        return max(soon_ms, min([late_ms, *timers_ms]))

    def _hears_quorum(self) -> bool:
        return self._core.quorum_silent_ms <= self._core.record.settings.request_timeout_ms // 2

    def poll(self, now_ms: int, signer: Signer) -> Envelope | None:
        """Return a vote to submit, or None. The same vote is returned until it is executed.

        `now_ms` is a monotonic clock, and `signer` is the member's current key.
        """
        timeout_ms = self._core.record.settings.request_timeout_ms
        outage_ms = max(OUTAGE_MS_MIN, timeout_ms * 3 // 2)
        polled_ms = self._polled_ms
        self._polled_ms = now_ms
        if polled_ms is None or max(self._core.quorum_silent_ms, now_ms - polled_ms) > outage_ms:
            self._start_over(now_ms)
            return None
        store = self._store
        # While the log is replayed, the state may lack a renewal that this member has seen before.
        if store.is_fetching_state or store.applied_index < self._replay_upto:
            return None
        keys = store.key_store
        if keys.keys.head.renewals < self._seen:
            return None  # a state copied from others can be older than the state that it replaced
        self._set_timers(keys, now_ms)
        self._drop_timers(keys)
        if store.applied_index != self._applied:
            self._applied = store.applied_index
            self._applied_ms = now_ms
        is_idle = now_ms - self._applied_ms >= IDLE_MS
        # Without a quorum, clients cannot renew. A vote from this time would end their leases as
        # soon as the cluster recovers.
        if not (keys.keys.head.leases or is_idle) or not self._hears_quorum():
            return None
        status = self._core.status()
        if status.mute is not None or status.record.member_with(signer.public_key) is None:
            return None
        return self._vote(keys, now_ms, signer, is_idle=is_idle)

    def _set_timers(self, keys: KeyStore, now_ms: int) -> None:
        """Start the timers of new renewals."""
        head = keys.keys.head
        if head.renewals > self._seen:
            ids = keys.leases.take_renewed(RENEWALS_PER_POLL)
            for id_ in ids:
                lease = keys.leases.get(id_)
                if lease is not None and lease.renewal > self._seen:
                    self._latest[id_] = lease.renewal
                    for expired, after_ms in ((False, lease.ttl * 500), (True, lease.ttl * 1000)):
                        timer = (now_ms + after_ms, lease.renewal, id_)
                        heapq.heappush(self._timers[expired, lease.owner], timer)
            if len(ids) < RENEWALS_PER_POLL:
                self._seen = head.renewals
        if self._epoch != self._store.record.epoch:
            self._epoch = self._store.record.epoch
            while self._counted:
                kind, timers = self._counted.popitem()
                self._timers[kind] = sorted(self._timers[kind] + timers)

    def _drop_timers(self, keys: KeyStore) -> None:
        """Drop outdated timers from the top of each heap, and everywhere once there are many."""
        for heap in self._timers.values():
            while heap and heap[0][_RENEWAL] < self._latest.get(heap[0][_LEASE_ID], 0):
                heapq.heappop(heap)
        if self.timers + len(self._latest) > 5 * keys.keys.head.leases + RENEWALS_PER_VOTE:
            self._latest = {id_: lease.renewal for id_, lease in keys.leases.items()}
            latest = set(self._latest.values())
            for table in (self._timers, self._counted):
                for kind in list(table):
                    kept = sorted(timer for timer in table.pop(kind) if timer[_RENEWAL] in latest)
                    if kept:
                        table[kind] = kept

    @property
    def timers(self) -> int:
        """The number of timers in memory."""
        return sum(map(len, (*self._timers.values(), *self._counted.values())))

    def _vote(
        self, keys: KeyStore, now_ms: int, signer: Signer, *, is_idle: bool
    ) -> Envelope | None:
        me = signer.public_key
        voters = keys.leases.voters()
        counted = voters[me].sequence if me in voters else 0
        is_waiting = counted < self._sequence and now_ms - self._sent_ms < GIVE_UP_MS
        if self._sent is not None and self._sent.client == me and is_waiting:
            return self._sent
        self._sent = None
        if now_ms - self._sent_ms < GAP_MS:
            return None
        sequence = max(self._sequence, counted) + 1
        if self._first is None:
            self._first = sequence
        expired: Renewals = ()
        halfway: Renewals = ()
        # After starting over, first send an empty vote, which cancels this member's earlier votes.
        # Until it is executed, `_due` would mistake those votes for valid ones.
        if me in voters and voters[me].first == self._first:
            expired = self._due(keys, now_ms, me, voters, expired=True)
            halfway = self._due(keys, now_ms, me, voters, expired=False)
            if not (expired or halfway or is_idle):
                return None
        self._sequence = sequence
        self._sent_ms = now_ms
        vote = LeaseVote(sequence, self._first, now_ms - self._since_ms, expired, halfway)
        self._sent = member_envelope(self._genesis, signer, vote)
        return self._sent

    def _due(
        self, keys: KeyStore, now_ms: int, me: bytes, voters: Voters, *, expired: bool
    ) -> Renewals:
        """The renewals to vote on. Their timers stay until the state shows the vote."""
        due = [
            (kind, timers)
            for kind, timers in self._timers.items()
            if kind[0] == expired and timers and timers[0][_DUE_MS] <= now_ms
        ]
        renewing = self._renewing(keys) if due and expired else frozenset()
        chosen: list[Renewal] = []
        for kind, timers in due:
            count_max = min(len(chosen) + max(1, RENEWALS_PER_VOTE // len(due)), RENEWALS_PER_VOTE)
            again: _Timers = []
            while timers and timers[0][_DUE_MS] <= now_ms and len(chosen) < count_max:
                timer = heapq.heappop(timers)
                _, renewal, id_ = timer
                if (lease := keys.leases.renewed_by(renewal, id_)) is None:
                    continue
                # After members were removed, the stored votes may be enough to end the lease. Vote
                # again in that case, because the store counts the votes only when one arrives.
                is_counted = vote_of(me, lease, voters) in (True, expired)
                if is_counted and not keys.leases.has_enough_votes(lease, voters):
                    self._counted[kind].append(timer)
                    continue
                again.append(timer)
                if id_ not in renewing:
                    chosen.append((renewal, id_))
            for timer in again:
                heapq.heappush(timers, timer)
        return tuple(chosen)

    def _renewing(self, keys: KeyStore) -> frozenset[int]:
        """The ids of the leases for which a permitted renewal waits to be ordered."""
        known = self._waiting
        self._waiting = {}
        for envelope in self._core.unordered():
            ids = known.get(envelope.sig)
            self._waiting[envelope.sig] = _renewed_in(envelope, keys) if ids is None else ids
        return frozenset[int]().union(*self._waiting.values())


def _renewed_in(envelope: Envelope, keys: KeyStore) -> frozenset[int]:
    if b"lease_keep_alive" not in envelope.body:
        return frozenset()
    try:
        body = decode_body(envelope.body)
    except msgspec.DecodeError:
        return frozenset()
    renewals = {
        operation for operation in body.operations if type(operation) is LeaseKeepAliveRequest
    }
    # A client without the permission must not delay a lease's end with renewals that will fail.
    rule = AccessTable.may_renew
    return frozenset(
        operation.id
        for operation in renewals
        if keys.access.allows(envelope.client, operation, rule)
    )
