"""Judges the leader by how long requests wait, against what an honest leader would need.

A timeout only finds a leader that has stopped. One that delays each request by a little less would
stay forever (Clement et al. 2009; Amir et al. 2011). So clients send some requests to all members
(dwcp/_session/request_sampler.py), and each backup times them until it has executed them.

An honest leader leaves no request waiting unless its batch is full. A request therefore needs only:

- the protocol's round trips, twice if it has to wait for a place in the pipeline
- this member's own time for a few entries: working, and waiting for a processor or for its disk
- the time in which the slowest supported link carries those entries

Only each owner's oldest request is judged, so that quick ones cannot make up for it. The excess
adds up to a debt. Above a limit, the member suspects the leader (rules/suspicion.py).

Doubt counts for the leader. A request that the store refuses excuses as much as any other, because
an honest leader cannot know its result in advance, and a hostile client can send any number.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Final

from dwcp.limits import Owner, transfer_ms
from dwcp.wire.constants import BATCH_ENVELOPES_MAX, IN_FLIGHT_MAX
from dwcp.wire.envelope import SAMPLE_EVERY_MIN, SAMPLE_MS, Envelope
from dwcp.wire.quorum import liars, quorum
from dwcp.wire.records import EpochRecord
from dwcp_replica.consensus.budget import SMALL_BYTES
from dwcp_replica.consensus.effects import Executed, Timing
from dwcp_replica.consensus.log.shares import shares_of

FACTOR: Final = 2
"""A request may take this multiple of the estimate."""
SLACK_MS: Final = 3.0
PROBED_BYTES: Final = 512
"""The round trips already allow for this much of an entry: probes also take time to send."""
ROUND_TRIPS: Final = {"pbft": 2, "raft": 3}
"""From a backup's forwarding until it executes the request (consensus/modes/predict.py)."""
CONGESTED_MS: Final = 150
"""Added to a round trip while a replica downloads: votes wait behind the window of a `Channel`."""
ENTRIES_AHEAD_MAX: Final = 3 * IN_FLIGHT_MAX
"""The work for this many new entries excuses a wait."""
FULL_REQUESTS: Final = BATCH_ENVELOPES_MAX // 4
"""A batch with this many requests of other owners than the leader's counts as full."""
DEBT_MS_MIN: Final = 4000
SLOW_REQUESTS_MIN: Final = 2.5
"""It takes more slow requests than this to reach the limit: any member can stall once."""
TOLERANCE_STEP: Final = 4
FORGET_MS: Final = 600_000
"""After this long, a suspected leader no longer counts, and the tolerance has halved."""


@dataclass(slots=True)
class _Wait:
    """A timed request. `work_ms` is the estimate for the entries that were executed since."""

    owner: Owner
    since_ms: float
    own_ms: float
    entries_left: int
    work_ms: float = 0.0
    rounds: int = 0

    def add_entry(self, timing: Timing, load: float, size_bytes: int, *, is_own: bool) -> None:
        """Add an entry's time. `load` is the leader's work as a multiple of a backup's."""
        if self.entries_left > 0 or is_own:
            # The slowest link needs no margin.
            sending_ms = transfer_ms(max(0, size_bytes - PROBED_BYTES)) / FACTOR
            work_ms = self.work_ms + load * (timing.own_ms - self.own_ms) + sending_ms
            # What a fast link has saved excuses no later delay.
            self.work_ms = min(work_ms, timing.now_ms - self.since_ms)
        # A large entry may have had no room for the request.
        self.entries_left -= size_bytes <= SMALL_BYTES
        self.own_ms = timing.own_ms
        self.rounds = min(2, self.rounds + 1)


class Judge:
    """Decides for one backup whether its leader is too slow. It outlives epochs.

    `is_waiting(digest)` says whether a request must still be ordered.

    Invariants:

    - All timed requests were forwarded to the current leader, in the current epoch.
    - A debt belongs to the leader's owner, so neither a new term nor a site's new member sheds it.
    """

    def __init__(self, record: EpochRecord, is_waiting: Callable[[bytes], bool]) -> None:
        self.waits: dict[bytes, _Wait] = {}
        """By digest, the oldest first."""
        self._record = record
        self._is_waiting = is_waiting
        self._leader: Owner | None = None
        self._judged_ms: dict[Owner, float] = {}
        self._debt_ms: dict[tuple[Owner, Owner], float] = {}
        """By leader and owner."""
        self._suspected_ms: dict[Owner, float] = {}
        """When each leader was last suspected. The latest comes last."""
        self._tolerance = (1.0, 0.0)
        """The factor on all estimates, and when it was set."""

    def follow(self, record: EpochRecord, member: int | None) -> None:
        """Judge this member from now on, or nobody."""
        leader = None if member is None else _owner_of(record, record.members[member].identity)
        if (record.epoch, leader) != (self._record.epoch, self._leader):
            self.waits.clear()
        self._record = record
        self._leader = leader

    def start(self, envelope: Envelope, timing: Timing, backlog: int) -> bool:
        """Time a request, behind `backlog` entries. Returns True if its timing begins now."""
        owner = shares_of(self._record).owner(envelope.client)
        digest = envelope.digest()
        # A large request is only offered to the leader, and perhaps not at once.
        fits = len(envelope.body) <= SMALL_BYTES and len(self.waits) < BATCH_ENVELOPES_MAX
        if not fits or self._leader in (None, owner) or digest in self.waits:
            return False
        self.waits[digest] = _Wait(owner, timing.now_ms, timing.own_ms, backlog + ENTRIES_AHEAD_MAX)
        return True

    def is_too_slow(self, entry: Executed, *, is_congested: bool = False) -> bool:
        """Take an executed entry. Returns True if the leader's debt has reached its limit."""
        record = self._record
        now_ms = entry.timing.now_ms
        others = sum(
            _owner_of(record, envelope.client) != self._leader for envelope in entry.envelopes
        )
        round_ms = self._round_ms(entry.rtts_ms)
        # With a full batch, the leader may even have dropped requests for lack of room.
        if round_ms is None or others >= FULL_REQUESTS:
            self.waits.clear()
            return False
        round_ms += is_congested * CONGESTED_MS * ROUND_TRIPS[record.protocol]
        done = {envelope.digest() for envelope in entry.envelopes}
        self._add_work(entry, done)
        is_slow = False
        oldest = dict[Owner, _Wait]()
        for digest, wait in list(self.waits.items()):
            is_oldest = oldest.setdefault(wait.owner, wait) is wait
            if digest in done or now_ms - wait.since_ms > self._limit_ms:
                del self.waits[digest]
                # A leader rightly ignores a settled request.
                if is_oldest and (digest in done or self._is_waiting(digest)):
                    is_slow |= self._add_debt(wait, wait.work_ms + wait.rounds * round_ms, now_ms)
        return is_slow

    @property
    def _limit_ms(self) -> int:
        return max(2 * self._record.settings.request_timeout_ms, DEBT_MS_MIN)

    def _round_ms(self, rtts_ms: Mapping[bytes, float]) -> float | None:
        """The network's time for an entry, or None if no link was measured."""
        # The link that completes a quorum without the leader, which could answer probes late.
        record = self._record
        links_ms = [ms for key, ms in rtts_ms.items() if _owner_of(record, key) != self._leader]
        nearest_ms = sorted(links_ms)[: quorum(len(record.members), record.trust) - 1]
        return ROUND_TRIPS[record.protocol] * nearest_ms[-1] if nearest_ms else None

    def _add_work(self, entry: Executed, done: set[bytes]) -> None:
        record = self._record
        timing = entry.timing
        # A leader can sign any number of requests as a member.
        members = {member.identity for member in record.members}
        size_bytes = sum(
            len(envelope.body) for envelope in entry.envelopes if envelope.client not in members
        )
        # A Raft leader handles the messages of all members.
        load = max(1, (len(members) - 1) / FACTOR) if record.protocol == "raft" else 1
        for digest, wait in self.waits.items():
            wait.add_entry(timing, load, size_bytes, is_own=digest in done)

    def _add_debt(self, wait: _Wait, estimate_ms: float, now_ms: float) -> bool:
        """Add a request's excess to the leader's debt. Returns True if the debt is too high."""
        assert self._leader is not None, "without a leader, nothing is timed"
        waited_ms = max(now_ms - wait.since_ms, 1e-3)
        limit_ms = self._limit_ms
        allowed_ms = self._tolerance_at(now_ms) * (FACTOR * estimate_ms + SLACK_MS)
        # A request also stands for those before it that its client sent only to the leader.
        span_ms = SAMPLE_EVERY_MIN * waited_ms + SAMPLE_MS
        span_ms = min(span_ms, now_ms - self._judged_ms.get(wait.owner, -inf))
        self._judged_ms[wait.owner] = now_ms
        lost_ms = min(span_ms * max(-0.5, 1 - allowed_ms / waited_ms), limit_ms / SLOW_REQUESTS_MIN)
        debt_ms = min(self._debt_ms.pop((self._leader, wait.owner), 0.0) + lost_ms, limit_ms)
        if debt_ms > 0:
            self._debt_ms[self._leader, wait.owner] = debt_ms
        if debt_ms == limit_ms:
            self._note_suspect(self._leader, now_ms)
        return debt_ms == limit_ms

    def _note_suspect(self, leader: Owner, now_ms: float) -> None:
        """Among more than f suspected leaders one was honest, so the estimates are too low."""
        recent = {
            suspect: suspected_ms
            for suspect, suspected_ms in self._suspected_ms.items()
            if now_ms - suspected_ms < FORGET_MS
        }
        is_another = leader != next(reversed(recent), None)
        recent.pop(leader, None)
        self._suspected_ms = recent | {leader: now_ms}
        if is_another and len(recent) >= liars(len(self._record.members), self._record.trust):
            self._tolerance = (self._tolerance_at(now_ms) * TOLERANCE_STEP, now_ms)

    def _tolerance_at(self, now_ms: float) -> float:
        tolerance, since_ms = self._tolerance
        return max(1.0, float(tolerance * 0.5 ** ((now_ms - since_ms) / FORGET_MS)))


def _owner_of(record: EpochRecord, key: bytes) -> Owner:
    """The owner of a key. Unlike in queues, a site also answers for its members."""
    shares = shares_of(record)
    return shares.members.get(key) or shares.owner(key)
