"""A simulated client. It uses the real session code and sends one request after another."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random

from dwcp._session.epoch_follower import ASK_S_MAX, RecordRequests
from dwcp._session.operation_queue import Limits
from dwcp._session.outcomes import Declined, TicketOutcome, Unknown
from dwcp._session.reads import SEED_BYTES
from dwcp._session.reply_checker import Lie, ReplicaMessage
from dwcp._session.session import SessionCore
from dwcp.client import DEADLINE_MS
from dwcp.results import Answered
from dwcp.wire.envelope import Envelope, ReleaseReply, Reply, ReplyHash
from dwcp.wire.epoch_chain import CertifiedRecord
from dwcp.wire.forged_answer import ForgedAnswer
from dwcp.wire.operations import OpenSession, Operation, reads_only
from dwcp.wire.query import Query
from dwcp.wire.reasons import Reason
from dwcp.wire.records import EpochRecord
from dwcp.wire.signing import Signer, Verifier
from dwcp_replica.api.withheld_replies import WithheldReplies
from dwcp_sim.clients.watcher import Watcher
from dwcp_sim.clients.workload import Workload
from dwcp_sim.scenario import Scenario
from dwcp_sim.world.host import Host
from dwcp_sim.world.limits import SMALL_RESULTS_BYTES
from dwcp_sim.world.network import World

RELEASE_MS = 20
RETRY_MS = 300
"""Shorter than in a real client, as are the members' timeouts: lost requests are repeated soon."""


@dataclass(slots=True)
class Call:
    """One operation, as the client saw it. Times are virtual milliseconds."""

    client: str
    operation: Operation
    invoked_ms: int
    returned_ms: int | None = None
    outcome: TicketOutcome | None = None
    requests: set[bytes] = field(default_factory=set)
    """The envelopes that carried it."""


class SimClient:
    """Sends `count` operations one after another, and records their history.

    The last operation is sent only after `release`, when all faults are over.
    """

    def __init__(
        self,
        world: World,
        name: str,
        genesis: EpochRecord,
        keys: tuple[Signer, Verifier],
        count: int,
        scenario: Scenario,
        submitted: set[bytes],
        random: Random,
    ) -> None:
        self.name = name
        self.calls: list[Call] = []
        self.lies: list[Lie] = []
        self.on_proof: Callable[[ForgedAnswer], None] = lambda _proof: None
        fast = scenario.fast_reads or genesis.trust == "Crash"
        seed = random.randbytes(SEED_BYTES) if fast else None
        self.session = SessionCore(
            genesis, *keys, Limits(retry_ms=RETRY_MS, read_ms=scenario.read_ms), seed
        )
        self.session.large_reply_bytes = SMALL_RESULTS_BYTES
        self._withheld: defaultdict[int, WithheldReplies] = defaultdict(WithheldReplies)
        """What the members' ends of the connections keep, by member."""
        self.workload = Workload(
            name,
            random,
            scenario.value_bytes_max,
            fast=fast,
            compacts=scenario.watching and not fast,
            bulk=scenario.bulk,
        )
        self.watcher: Watcher | None = None
        self._world = world
        self._random = random
        self.calls_left = count
        self._held = min(1, count)
        self._think_ms = scenario.think_ms
        self._quiet = scenario.quiet
        self._hosts: Sequence[Host] = ()
        self._tickets: dict[int, Call] = {}
        self._submitted = submitted
        self._key = keys[0].public_key
        self._tick_ms = 0
        self._known = 0
        self._asking = False
        self._questions = RecordRequests(self.session.checker)
        self._revision = 0
        self._shares_key = False
        self.may_open_late = False
        """Whether sessions are evicted. Then members refuse older openings, of any client."""

    def connect(self, hosts: Sequence[Host]) -> None:
        """Connect to all members and start."""
        self._hosts = hosts
        for host in hosts:
            host.reply_to[self._key] = self.receive
            if host.liar is not None and (place := self._place(host.identity)) is not None:
                self.session.sources.connected(place, 0)  # the worst case: liars are nearest
        self._connect_members()
        self._world.after(self._random.randint(1, 50), self._next)

    def connect_to(self, host: Host) -> None:
        """Connect to a new machine. The client uses it once a verified record contains it."""
        host.reply_to[self._key] = self.receive

    def watch(self) -> None:
        """Start to watch all keys."""
        checker = self.session.checker
        self.watcher = Watcher(
            self._world, self._key, checker, self.session.sources, self._hosts, self._fetch_records
        )

    def share_key(self, programs: int = 30) -> None:
        """Start programs with this client's key, which open a session and are then killed."""
        self._shares_key = True
        if programs and self._held:
            self._hear_times()
            opening = OpenSession(self._random.randbytes(16), self.session.stamp_ms)
            envelope = self.session._sign(0, 0, 0, (opening,))
            for member in self.session.checker.current:
                self._send(member, envelope)
            self._world.after(self._random.randint(1, 300), self.share_key, programs - 1)

    def has_seen(self, revision: int) -> bool:
        """True if the client's watch, if any, has reached this revision."""
        watcher = self.watcher
        return watcher is None or max(watcher.revision, watcher.compacted) >= revision

    def release(self) -> None:
        """Send the remaining operation, too. It must be answered, whatever happened before."""
        self._held = 0
        if not self._tickets:
            self._next()

    @property
    def done(self) -> bool:
        """True if every operation has been answered."""
        return self.calls_left == 0 and not self._tickets

    @property
    def idle(self) -> bool:
        """True if every operation except the last one has been answered."""
        return self.calls_left <= self._held and not self._tickets

    @property
    def waiting(self) -> int:
        """The number of operations without an answer."""
        return len(self._tickets)

    def receive(self, sender: bytes, message: ReplicaMessage) -> None:
        """Process an answer from the member with this key."""
        place = self._place(sender)
        if place is None:
            return
        if type(message) is Reply and len(message.results) > SMALL_RESULTS_BYTES:
            source = self.session.sources.choose(self.session.checker.current)
            if place != source or not self._sends_data(place):
                self._withheld[place].keep(message)
        hashed = self._withheld[place].hash_for(message.request)
        if hashed is not None and hashed.reply.epoch < message.epoch:
            # The hash hides the new epoch. A real connection has announced it in an `EpochNotice`.
            self.session.checker.heard_of(message.epoch, place)
        self._take(place, hashed or message)

    def _take(self, place: int, message: ReplicaMessage | ReplyHash) -> None:
        self.session.received(place, message, self._world.now_ms)
        self._fetch_records()
        self._poll_session()

    def _sends_data(self, place: int) -> bool:
        return all(host.sends_data for host in self._hosts if self._place(host.identity) == place)

    def _release_reply(self, place: int, release: ReleaseReply) -> None:
        """A connection loses nothing. If it breaks, a real member repeats its reply whole."""
        reply = self._withheld[place].release(release)
        if reply is not None and self._sends_data(place):
            self._world.after(RELEASE_MS, self._take, place, reply)

    def knows(self, identities: set[bytes]) -> bool:
        """True if the client has seen a record that contains one of these members."""
        return any(self._place(identity) is not None for identity in identities)

    def _place(self, identity: bytes) -> int | None:
        peers = self.session.checker.peers
        return next((n for n, peer in enumerate(peers) if peer.identity == identity), None)

    def _connect_members(self) -> None:
        """Connect to all members that the verified records contain."""
        for place in range(self._known, len(self.session.checker.peers)):
            self.session.connected(place)
        self._known = len(self.session.checker.peers)

    def _fetch_records(self) -> None:
        """Ask members for missing epoch records. Lying members never answer."""
        if self._asking or not self.session.checker.wants_records:
            return
        self._asking = True
        self._world.after(RETRY_MS, self._fetch_records_again)
        for place in sorted(self._questions.pick()):
            identity = self.session.checker.peers[place].identity
            for host in self._hosts:
                if host.identity == identity and host.honest:
                    pair = ("client", host.name)
                    self._world.deliver(pair, 100, self._ask_records, host, place)
            self._world.after(int(ASK_S_MAX * 1000), self._questions.finished, place)

    def _ask_records(self, host: Host, place: int) -> None:
        if host.up:
            pair = (host.name, "client")
            self._world.deliver(pair, 1000, self._learn, host.core.certified, place)

    def _learn(self, certified: tuple[CertifiedRecord, ...], place: int) -> None:
        self._questions.finished(place)
        fault = self.session.learn(certified, self._world.now_ms)
        assert fault is None, fault
        self._connect_members()
        self._poll_session()

    def _fetch_records_again(self) -> None:
        self._asking = False
        self._fetch_records()

    def _next(self) -> None:
        if self.calls_left <= self._held or self._tickets:
            return
        if self._quiet[0] <= self._world.now_ms < self._quiet[1]:
            self._world.at(self._quiet[1], self._next)
            return
        self.calls_left -= 1
        operation = self.workload.next(self._revision)
        # This network loses single messages, so a read must not wait as for a slow connection.
        ticket = self.session.submit([operation], 0 if reads_only(operation) else DEADLINE_MS)
        call = Call(self.name, operation, self._world.now_ms)
        self._tickets[ticket] = call
        self.calls.append(call)
        self._poll_session()

    def _hear_times(self) -> None:
        """The members name the agreed time. Liars name one that no session can be opened with."""
        for host in self._hosts:
            if host.up and (place := self._place(host.identity)) is not None:
                self.session.heard_time(place, host.store.stamp_ms if host.honest else 2**60)

    def _poll_session(self) -> None:
        now = self._world.now_ms
        self._hear_times()
        if self.session.wants_session(now):
            self.session.open(self._random.randbytes(16), now)
        out = self.session.poll(now)
        proof = self.session.checker.history.proof
        assert not proof, f"{self.name}: {proof}"
        for member, envelope in out.send:
            self._send(member, envelope)
            for ticket in self.session.tickets_of(envelope.digest()):
                self._tickets[ticket].requests.add(envelope.digest())
        for member, release in out.releases:
            self._release_reply(member, release)
        for ticket, outcome in out.outcomes:
            call = self._tickets.pop(ticket)
            call.outcome = outcome
            if isinstance(outcome, Answered):
                call.returned_ms = now
                self._revision = max(self._revision, outcome.revision)
            else:  # sessions are protected only briefly here, so a slow request can outlive its own
                is_late = self._shares_key and isinstance(outcome, Unknown | Declined)
                if self.may_open_late and isinstance(outcome, Declined):
                    is_late |= outcome.reason == Reason.WRONG_TIME
                assert is_late, f"{self.name}: {outcome}"
                if self.calls_left == 0:
                    self.calls_left = 1  # the last operation must be answered
            self._world.after(self._random.randint(0, self._think_ms), self._next)
        self.lies += out.lies
        for lie in out.lies:
            if lie.proof is not None:
                self.on_proof(lie.proof)
        self._plan_tick()

    def _send(self, member: int, request: Envelope | Query) -> None:
        size = len(request.body) + 100
        identity = self.session.checker.peers[member].identity
        for host in self._hosts:
            if host.identity != identity:
                continue
            pair = ("client", host.name)
            if isinstance(request, Query):
                self._world.deliver(pair, size, host.query, request)
            else:
                self._submitted.add(request.digest())
                self._world.deliver(pair, size, host.envelope, request)

    def _plan_tick(self) -> None:
        due = self.session.deadline_ms()
        if due is None:
            return
        due = max(due, self._world.now_ms + 1)
        if self._tick_ms <= self._world.now_ms or due < self._tick_ms:
            self._tick_ms = due
            self._world.at(due, self._tick)

    def _tick(self) -> None:
        self.session.tick(self._world.now_ms)
        self._poll_session()
