"""Judges the leader by how long clients wait, against what an honest leader would need.

A timeout only finds a leader that has stopped. One that delays each request by a little less would
stay forever (Clement et al. 2009; Amir et al. 2011). So clients send some requests to all members
(dwcp/_session/request_sampler.py), and each backup times one such request of each client
until it is executed.

The time that a request may take comes only from figures that the leader does not control:

- the round trip with which this member reaches a quorum
- this member's own time for the entries: working, and waiting for a processor or for its disk

On an overloaded machine or with slow disks, the leader thus gets more time. The excess adds up to a
debt for each client, which that client's quick requests pay off. Above a limit, the member suspects
the leader (consensus/rules/suspicion.py). If it has suspected more than f leaders, one of them was
honest, so the estimate is too low. It then allows several times as much, and slowly returns to the
estimate.

All clients of a site count as one, because they share one turn. A site could otherwise delay one of
its clients with the requests of another, and get an honest leader blamed. `SiteJudge` keeps a
leader from using this to starve other sites.

This module reads no clock. Times are milliseconds of the caller's monotonic clock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

import msgspec

from dwcp._session.request_sampler import SAMPLE_EVERY_MIN, SAMPLE_MS
from dwcp.wire.codes import Code
from dwcp.wire.envelope import Envelope
from dwcp.wire.operations import EnvelopeFailure
from dwcp.wire.quorum import liars
from dwcp.wire.records import EpochRecord
from dwcp_replica.consensus.effects import Suspect
from dwcp_replica.consensus.log.limits import IN_FLIGHT_MAX
from dwcp_replica.consensus.log.shares import shares_of
from dwcp_replica.store.site_waits import BYTES_PER_MS, SiteWaits, Wait
from dwcp_replica.store.store import Outcome

FACTOR: Final = 2
"""A request may take this multiple of the estimate."""
SLACK_MS: Final = 3.0
ROUND_TRIPS: Final = {"pbft": 2, "raft": 3}
"""From a backup's forwarding until it executes the request (consensus/modes/predict.py)."""
ENTRIES_AHEAD_MAX: Final = IN_FLIGHT_MAX + 2
"""Clients take turns, so only this many entries of other clients count towards the estimate."""
DEBT_TIMEOUTS: Final = 2
DEBT_MS_MIN: Final = 4000
SLOW_REQUESTS_MIN: Final = 2.5
"""It takes more slow requests than this to reach the limit: any member can stall once."""
TOLERANCE_STEP: Final = 4
TOLERANCE_MAX: Final = 1024
FORGET_MS: Final = 600_000
"""After this long, a suspected leader no longer counts, and the tolerance has halved."""
_REFUSED: Final = msgspec.msgpack.encode((EnvelopeFailure(Code.CANCELLED, ""),))[:-2]
"""How the results of a refused envelope begin."""


@dataclass(slots=True)
class _Timed:
    """A request that is being timed. `earned_ms` is the estimate for the entries up to `index`."""

    request: bytes
    leader: int
    since_ms: float
    own_ms: float
    earned_ms: float
    index: int = 0
    entries_ahead: int = 0


class LeaderJudge:
    """Decides for one backup whether the leader is too slow.

    `own_ms()` returns the total time so far that this member has worked, or waited for a processor
    or for its disk. `rtt_ms()` returns the round trip with which it reaches a quorum, or None if
    that is unknown.
    """

    def __init__(self, own_ms: Callable[[], float], rtt_ms: Callable[[], float | None]) -> None:
        self._own_ms = own_ms
        self._rtt_ms = rtt_ms
        self._timed: dict[bytes, _Timed] = {}
        self._debts = _Debts()

    def arrived(
        self, envelope: Envelope, record: EpochRecord, leader: int | None, now_ms: float
    ) -> None:
        """Start to time a request that came over its client's own connection.

        Forwarded requests must not count: a leader could pass them on just before it orders them.
        `leader` is the member that this one follows, if any.
        """
        client = shares_of(record).owner(envelope.client)
        if leader is None or client in self._timed:
            return
        if liars(len(record.members), record.trust):
            sending_ms = len(envelope.body) * len(record.members) / BYTES_PER_MS
            timed = _Timed(envelope.digest(), leader, now_ms, self._own_ms(), sending_ms)
            self._timed[client] = timed

    def executed(
        self, outcomes: Sequence[Outcome], record: EpochRecord, leader: int | None, now_ms: float
    ) -> Suspect | None:
        """Take outcomes of one entry. Returns an input for the engine if the leader is too slow."""
        if not self._timed or not outcomes:
            return None
        rtt_ms = self._rtt_ms()
        patience_ms = 2 * record.parameters.request_timeout_ms
        self._timed = {
            client: timed
            for client, timed in self._timed.items()
            if timed.leader == leader and now_ms - timed.since_ms <= patience_ms
        }
        if rtt_ms is None or leader is None:
            self._timed.clear()
            return None
        self._earn(outcomes, record, ROUND_TRIPS[record.protocol] * rtt_ms)
        is_slow, owner = False, shares_of(record).owner
        for outcome in outcomes:
            client = owner(outcome.client)
            timed = self._timed.get(client)
            if timed is not None and timed.request == outcome.request:
                del self._timed[client]
                if _is_useful(outcome):
                    is_slow |= self._debts.add(client, timed, record, leader, now_ms)
        return Suspect(leader) if is_slow else None

    def _earn(self, outcomes: Sequence[Outcome], record: EpochRecord, network_ms: float) -> None:
        """Add an entry's time to the estimates, in proportion to its useful client requests."""
        clients = {client.key for client in record.clients}
        of_clients = [outcome for outcome in outcomes if outcome.client in clients]
        owner = shares_of(record).owner
        # A hostile site could get an honest leader blamed with a flood of refused requests. And as
        # leader, it can sign useful ones anyway.
        useful = [owner(one.client) for one in of_clients if record.extension or _is_useful(one)]
        # Members' requests are few, unless the leader makes them up. They get no margin.
        share = len(useful) / len(of_clients) if of_clients else 1 / FACTOR
        # An entry takes its round trips even if a client has filled it with refused requests.
        network_ms *= max(share, 1 / FACTOR)
        load = _load(record)
        own_ms, served, index = self._own_ms(), set(useful), outcomes[0].index
        for client, timed in self._timed.items():
            is_new = index != timed.index
            timed.entries_ahead += is_new and client not in served
            if client in served or timed.entries_ahead <= ENTRIES_AHEAD_MAX:
                timed.earned_ms += share * load * (own_ms - timed.own_ms) + is_new * network_ms
            timed.own_ms, timed.index = own_ms, index


class SiteJudge:
    """Decides for one backup whether the leader holds back other sites (site_waits.py).

    `rtt_ms(key)` returns the round trip to a member, or None. Without sites, nothing is timed.
    """

    def __init__(
        self,
        me: Callable[[], bytes],
        own_ms: Callable[[], float],
        rtt_ms: Callable[[bytes], float | None],
        is_waiting: Callable[[bytes], bool],
    ) -> None:
        self._me, self._own_ms, self._rtt_ms, self._is_waiting = me, own_ms, rtt_ms, is_waiting
        self._waits: SiteWaits | None = None
        self._useful: set[bytes] = set()
        self._debts = _Debts()

    def forwarded(
        self, envelope: Envelope, record: EpochRecord, leader: int | None, now_ms: float
    ) -> None:
        """Start to time a request that this member forwards to the leader now."""
        if waits := self._under(record, leader):
            waits.add(envelope, now_ms, _load(record) * self._own_ms())

    def executed(self, outcomes: Sequence[Outcome]) -> None:
        """Take outcomes of the current entry."""
        if self._waits is not None:
            self._useful.update(outcome.request for outcome in outcomes if _is_useful(outcome))

    def entry_ended(
        self, batch: Sequence[Envelope], record: EpochRecord, leader: int | None, now_ms: float
    ) -> Suspect | None:
        """Take a whole entry. Returns an input for the engine if the leader is unfair."""
        useful, self._useful = self._useful, set()
        if not (waits := self._under(record, leader)):
            return None
        # The longest link, because a hostile backup can answer probes and withhold its votes.
        rtts_ms = [rtt_ms for key in waits.backups if (rtt_ms := self._rtt_ms(key)) is not None]
        if not rtts_ms:
            self._waits = None
            return None
        round_ms = ROUND_TRIPS[record.protocol] * max(rtts_ms)
        is_slow = False
        for wait in waits.executed(batch, useful, now_ms, _load(record) * self._own_ms(), round_ms):
            is_slow |= self._debts.add(wait.site, wait, record, waits.leader, now_ms)
        return Suspect(waits.leader) if is_slow else None

    def _under(self, record: EpochRecord, leader: int | None) -> SiteWaits | None:
        waits = self._waits
        if leader is None or not record.extension:
            self._waits = None
        elif waits is None or (waits.record.epoch, waits.leader) != (record.epoch, leader):
            self._waits = SiteWaits(record, leader, self._me(), self._is_waiting)
        return self._waits


class _Debts:
    """The time that each leader has cost each client beyond the estimates."""

    def __init__(self) -> None:
        self._judged_ms: dict[bytes, float] = {}
        self._debt_ms: dict[tuple[bytes, bytes], float] = {}
        """By the keys of leader and client."""
        self._suspected_ms: dict[bytes, float] = {}
        """When each leader was last suspected, by key. The latest comes last."""
        self._tolerance = (1.0, 0.0)
        """The factor on all estimates, and when it was set."""

    def add(
        self, client: bytes, timed: _Timed | Wait, record: EpochRecord, leader: int, now_ms: float
    ) -> bool:
        """Add a request's excess to the leader's debt. Returns True if the debt is too high."""
        waited_ms = max(now_ms - timed.since_ms, 1e-3)
        allowed_ms = self._tolerance_at(now_ms) * (FACTOR * timed.earned_ms + SLACK_MS)
        # A request also stands for those before it that its client sent only to the leader.
        span_ms = SAMPLE_EVERY_MIN * waited_ms + SAMPLE_MS
        span_ms = min(span_ms, now_ms - self._judged_ms.get(client, -inf))
        self._judged_ms[client] = now_ms
        key = record.members[leader].identity
        # With new members, a site could otherwise shed its debts and raise the tolerance.
        key = shares_of(record).members.get(key, key)
        limit_ms = max(DEBT_TIMEOUTS * record.parameters.request_timeout_ms, DEBT_MS_MIN)
        lost_ms = min(span_ms * max(-0.5, 1 - allowed_ms / waited_ms), limit_ms / SLOW_REQUESTS_MIN)
        debt_ms = min(self._debt_ms.pop((key, client), 0.0) + lost_ms, limit_ms)
        if debt_ms > 0:
            self._debt_ms[key, client] = debt_ms
        if debt_ms < limit_ms:
            return False
        self._note_suspect(key, liars(len(record.members), record.trust), now_ms)
        return True

    def _note_suspect(self, key: bytes, liars_max: int, now_ms: float) -> None:
        recent = {k: at for k, at in self._suspected_ms.items() if now_ms - at < FORGET_MS}
        is_another = key != next(reversed(recent), None)
        recent.pop(key, None)
        self._suspected_ms = recent | {key: now_ms}
        if is_another and len(self._suspected_ms) > liars_max:
            tolerance = min(self._tolerance_at(now_ms) * TOLERANCE_STEP, TOLERANCE_MAX)
            self._tolerance = (tolerance, now_ms)

    def _tolerance_at(self, now_ms: float) -> float:
        tolerance, since_ms = self._tolerance
        return max(1.0, float(tolerance * 0.5 ** ((now_ms - since_ms) / FORGET_MS)))


def _load(record: EpochRecord) -> float:
    """The leader's work as a multiple of a backup's. In Raft, it handles all messages."""
    return max(1, (len(record.members) - 1) / FACTOR) if record.protocol == "raft" else 1


def _is_useful(outcome: Outcome) -> bool:
    """False for a repeated or refused request. A leader can replay any number of those."""
    return not outcome.duplicate and not outcome.results.startswith(_REFUSED)
