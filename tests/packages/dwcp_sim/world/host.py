"""A simulated member: the real engine and store, on a machine with its own clock and disk."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from traceback import walk_tb
from typing import Protocol

import msgspec

from dwcp._session.reply_checker import ReplicaMessage
from dwcp.wire.committed_reply import Committed
from dwcp.wire.constants import CLUSTER_VERSION
from dwcp.wire.envelope import (
    Envelope,
    EnvelopeBody,
    Rejected,
    Reply,
    signed_refusal,
)
from dwcp.wire.query import (
    Query,
    QueryReply,
    Read,
    decode_query_body,
    may_be_old,
)
from dwcp.wire.records import EpochRecord, scope_of
from dwcp.wire.signing import Signer, Verifier
from dwcp.wire.sites import SitesOrder
from dwcp.wire.watch import Page, Pull
from dwcp_replica.consensus.effects import (
    EVERYONE,
    Applied,
    CheckpointStable,
    EpochEntered,
    Event,
    Executed,
    FromPeer,
    Input,
    Order,
    Outbound,
    ReadAnswer,
    ReadIndex,
    Ready,
    Record,
    Refresh,
    Restored,
    Retired,
    Saved,
    Submit,
    Tick,
    Timing,
    TransferBegun,
    Unmuted,
    ViewEntered,
    expanded,
)
from dwcp_replica.consensus.epochs.keyring import ErasedKey
from dwcp_replica.consensus.epochs.protocol_choice import Preference
from dwcp_replica.consensus.replica import Replica
from dwcp_replica.consensus.restore import OwnState
from dwcp_replica.net.throttle import Throttle
from dwcp_replica.store import comparison
from dwcp_replica.store.admission_rules import AdmissionRules, Verdict
from dwcp_replica.store.checkpoint_store import CheckpointStore
from dwcp_replica.store.comparison import StateComparison
from dwcp_replica.store.lease_voter import POLL_MS, LeaseVoter
from dwcp_replica.store.refusals import Refusal
from dwcp_replica.store.store import Outcome, Store
from dwcp_runtime.wire.log import Entry, decode_batch
from dwcp_runtime.wire.peer import PeerMessage, decode_message, encode_message, is_proposal
from dwcp_runtime.wire.state_samples import StateSample, StateSamples
from dwcp_runtime.wire.switch import AdminOrder
from dwcp_runtime.wire.volume import VOLUME_BYTES_MIN
from dwcp_sim.world import limits
from dwcp_sim.world.connection import Connection
from dwcp_sim.world.crypto import member_of
from dwcp_sim.world.disk import Disk
from dwcp_sim.world.liar import Liar
from dwcp_sim.world.memory_records import MemoryRecords, MemoryView
from dwcp_sim.world.network import Machine, World
from dwcp_sim.world.observer import Observer
from dwcp_sim.world.process import Process, reraise

WALL_START_MS = 1_700_000_000_000
EVIDENCE_ENTRIES = 30
"""With a small quota, about this many entries fill a member's archive."""
SNAPSHOT = 0.3
"""The share of stable checkpoints after which a snapshot is made and the log is compacted."""
CLOCK_STEP_MS = 8
"""How far the engine's clock may be behind between deadlines.

Each tick costs as much as a message.
"""
STEP_S = 0.0002
"""The processor time of a message. A real member measures it."""
"""Virtual time has no shorter pauses."""
BROKEN = (AssertionError, LookupError, TypeError, ValueError, AttributeError, ArithmeticError)
"""Exceptions that show an error in the code."""


def _is_from_engine(error: Exception) -> bool:
    """True if the host has called a member's own code, and that has raised the error.

    Anything else is a bug in a liar or in the simulator, and must not quietly end the lies.
    """
    modules = (frame.f_globals["__name__"] for frame, _ in walk_tb(error.__traceback__))
    called = next((module for module in modules if module != __name__), "")
    return called.startswith(("dwcp_replica.", "dwcp_sim.bugs."))  # planted bugs replace such code


class Reads(Protocol):
    """Signs the answers to a member's clients (world/reads.py)."""

    on_signed: Callable[[Host, Reply | QueryReply], None]

    def reply_with(self, outcome: Outcome) -> Reply:
        """Create the signed answer to an executed request."""

    def reply_to(self, query: Query) -> QueryReply:
        """Create the signed answer to a fast read."""

    def ask(self, client: bytes, pull: Pull, answer: Callable[[bytes, Page], None]) -> None:
        """A client's pull arrives."""

    def answer_pulls(self) -> None:
        """Answer the pulls for which there are new events."""

    def clear(self) -> None:
        """All connections are lost."""


class Host:
    """The machine of one member. `honest` is False if the member lies."""

    def __init__(
        self,
        world: World,
        genesis: EpochRecord,
        me: int,
        keys: tuple[Signer, Verifier],
        observer: Observer[Host],
        reads: Callable[[Host], Reads],
        machine: Machine,
        rng: tuple[Random, Random],
        liar: Liar | None = None,
        suffix: str = "",
    ) -> None:
        self.world = world
        self.genesis = genesis
        self.me = me
        self.identity = keys[0].public_key
        self.member = member_of(me, self.identity)
        self.name = self.member.name + suffix
        self.record = genesis
        self.epoch = 0
        self.honest = liar is None
        self.liar = liar
        self.peers: list[Host] = []
        self.outbound: dict[Host, Connection] = {}
        self.inbound: dict[Host, Connection] = {}
        self.reply_to: dict[bytes, Callable[[bytes, ReplicaMessage], None]] = {}
        self._proving: dict[bytes, Query] = {}
        self.frames = False
        self.supported = CLUSTER_VERSION
        self.up = False
        self.gone = False
        self.was_member = self.retired = False
        self.incarnation = 0
        self.view = 1
        self.disk = Disk(world, rng[0], machine.sync_ms, self._on_durable)
        self._machine = machine
        self._draw = rng[1].randrange
        self.signer, self._verifier = keys
        self.observer = observer
        self.core: Replica
        self.store: Store
        self._queue: deque[Ready] = deque()
        self._draining = False
        self._random = rng[0]
        self.records: MemoryRecords
        self.checkpoints: CheckpointStore
        self.reads = reads(self)
        self.committed: MemoryView | None = None
        self.snapshot: MemoryView | None = None
        self._saving_due = False
        self._saving: MemoryView | None = None
        if liar is not None:
            liar.join(self._send_lie, self.feed, world)

    # --- start and stop ----------------------------------------------------------------------

    def start(self) -> None:
        """Start from the data on the disk."""
        assert not self.up, f"{self.name} runs already"
        if self.gone:
            return
        self.up = True
        self.incarnation += 1
        self.records = MemoryRecords(self.committed)
        self.store = Store(self.genesis, limits.STORE, records=self.records)
        self.store.on_error(reraise)  # in a simulation, a bug in the store is a finding
        self.checkpoints = CheckpointStore(self.store)
        self.comparison = StateComparison(self.store)
        self._compare_at_ms = 0
        self._admission = AdmissionRules(self.store, lambda *asked: self.core.has_room(*asked))  # noqa: PLW0108
        self._throttle = Throttle()
        self._paused: dict[int, deque[tuple[PeerMessage, int]]] = {}
        applied = None if self.store.is_fetching_state else self.store.applied_index
        self.core = Replica(
            genesis=self.genesis,
            me=self.genesis.member_with(self.identity),
            signer=self.signer,
            verifier=self._verifier,
            wal_records=list(self.disk.records),
            mute=self.disk.mute,
            mute_for_good=self.disk.read_only,
            state=self.checkpoints,
            own=OwnState(applied, self.records.digest()),
            draw=self._draw,
            is_settled=self.store.is_settled,
            supported=self.supported,
        )
        self.store.enter(self.core.status().record)
        self.checkpoints.stable(self.core.stable_index)
        self._saving = None
        self.lease_voter = LeaseVoter(self.genesis.hash(), self.core, self.store)
        self._enter(self.core.record.epoch)
        if self.liar is not None:
            self.liar.attach_engine(self.core)
        self._tick_ms = 0
        self._stepped_ms = -CLOCK_STEP_MS
        self._process = Process(self._random)
        self._read_from = self.core.status().last
        self._early: list[tuple[int, int, Query]] = []
        self.observer.started(self)
        self.feed(None)

    def crash(self) -> None:
        """Stop at once. The memory is lost, and so is everything that was not synced."""
        self.up = False
        self.incarnation += 1
        self._queue.clear()
        self._draining = False
        self.reads.clear()
        for connection in (*self.outbound.values(), *self.inbound.values()):
            connection.close()
        for peer in self.peers if self.world.connected else ():
            self.world.after(0, peer.feed, None)  # a closed connection causes a tick
        self.disk.crash()
        self.committed = self.records.committed
        if self._random.random() < 0.5:
            # the whole machine crashed, so only the synced snapshot is valid
            self.committed = self.snapshot

    def remove(self) -> None:
        """The volume is lost. The member must not return with the same key."""
        if self.up:
            self.crash()
        self.gone = True

    @property
    def _is_removed(self) -> bool:
        return self.honest and self.was_member and self.number is None

    def retire(self) -> None:
        """The member was removed from the cluster, and its key is erased (node/process.py)."""
        self.remove()
        self.retired = True
        self.signer = ErasedKey(self.identity)

    # --- time --------------------------------------------------------------------------------

    @property
    def clock_ms(self) -> int:
        """The machine's monotonic clock."""
        return int(self.world.now_ms * (1.0 + self._machine.drift))

    def shift_wall_clock(self, by_ms: int) -> None:
        """Let the machine's wall clock jump."""
        self._machine = replace(self._machine, skew_ms=self._machine.skew_ms + by_ms)

    def _world_ms(self, clock_ms: int) -> int:
        """The first virtual time at which the machine's clock shows this value."""
        if not self._machine.drift:
            return clock_ms
        rate = 1.0 + self._machine.drift
        moment = int(clock_ms / rate)
        while int(moment * rate) < clock_ms:
            moment += 1
        return moment

    # --- inputs --------------------------------------------------------------------------------

    def feed(self, event: Input | Preference | None) -> None:
        """Step the engine: first with the time, if necessary, and then with the event."""
        if not self.up:
            return
        clock = self.clock_ms
        try:
            if event is None or clock - self._stepped_ms >= CLOCK_STEP_MS:
                self._stepped_ms = clock
                wall_ms = WALL_START_MS + clock + self._machine.skew_ms
                now_ms = self._process.engine_time_ms(clock)
                round_trip_ms = self.world.rtt_ms(self.name, "")  # that of an ordinary link
                links = (self._connected(), *self._busy(), round_trip_ms)
                tick = Tick(now_ms, wall_ms, self._process.delay_ms, *links)
                self._enqueue(self.core.step(tick))
            if event is not None and self.up:
                ready = self.core.step(event)
                if type(event) is FromPeer:
                    self._throttle.stepped(event.sender, ready, STEP_S, clock)
                self._enqueue(ready)
            self._process.work()
            self._plan_tick()
        except BROKEN as error:
            if self.honest or not _is_from_engine(error):
                raise
            self.remove()  # the liar's own messages have broken its engine

    def _connected(self) -> frozenset[int]:
        """The peers with an open connection. A crash closes it, a hang or a partition does not."""
        running = (peer.identity for peer in self.peers if self.world.connected and peer.up)
        return frozenset(self.places[key] for key in running if key in self.places)

    def _busy(self) -> tuple[frozenset[int], frozenset[int]]:
        """The peers from which large messages are arriving, and those to which some are leaving."""
        arriving = (peer.identity for peer, one in self.inbound.items() if one.is_arriving)
        leaving = (peer.identity for peer, one in self.outbound.items() if one.channel.is_busy)
        return (
            frozenset(self.places[key] for key in arriving if key in self.places),
            frozenset(self.places[key] for key in leaving if key in self.places),
        )

    def receive(self, sender: bytes, frame: PeerMessage | bytes) -> None:
        """A message arrives from the member with this key."""
        if not self.up:
            return
        place = self.places.get(sender)
        if place is None:
            return  # unknown members cannot connect
        message = decode_message(frame) if isinstance(frame, bytes) else frame
        if self.liar is not None and not self.liar.accepts_message(place, message):
            return
        size_bytes = len(frame) if isinstance(frame, bytes) else 0
        if place in self._paused:
            self._paused[place].append((message, size_bytes))
        else:
            self._read(place, deque([(message, size_bytes)]))

    def _read(self, place: int, unread: deque[tuple[PeerMessage, int]]) -> None:
        """Read a member's messages until the throttle asks for a pause (net/server.py)."""
        while unread and self.up:
            if wait_ms := int(self._throttle.wait_ms(place, self.clock_ms)):
                self._paused[place] = unread
                self.world.after(wait_ms, self._resume_reading, place, self.incarnation)
                return
            message, size_bytes = unread.popleft()
            self._throttle.charge(place, 0, self.clock_ms, size_bytes)
            self.feed(FromPeer(place, message))

    def _resume_reading(self, place: int, incarnation: int) -> None:
        if incarnation == self.incarnation:
            self._read(place, self._paused.pop(place))

    def timing(self) -> Timing:
        return Timing(self.clock_ms, self.disk.busy_ms)

    def _rtts_ms(self) -> dict[bytes, float]:
        """The round trips to the other members, as this one would measure them."""
        others = [peer for peer in self.peers if self.record.member_with(peer.identity) is not None]
        return {peer.identity: self.world.rtt_ms(self.name, peer.name) for peer in others}

    def _enter(self, epoch: int) -> None:
        """Note that the engine has reported this epoch.

        With a slow disk, it may already be in a later one.
        """
        status = self.core.status()
        self.view = status.view
        self.record = status.record
        self.epoch = epoch
        self.number = status.me
        self.was_member = self.was_member or self.number is not None
        self.places = {peer.identity: n for n, peer in enumerate(self.core.peers)}
        self.scope = scope_of(self.genesis, self.record)
        if self.liar is not None:
            self.liar.enter(self.record)

    def order(self, switch: AdminOrder | SitesOrder) -> None:
        """An order of the admin or of sites arrives."""
        if self.liar is None or self.liar.accepts_message(self.me, switch):
            self.feed(Order(switch))
        self._learn_peers()

    def _learn_peers(self) -> None:
        """Allow connections from replicas that the engine has learned of."""
        if self.up and len(self.core.peers) != len(self.places):
            self.places = {peer.identity: n for n, peer in enumerate(self.core.peers)}

    def envelope(self, envelope: Envelope) -> None:
        """A client's request arrives."""
        if not self.up or (self.liar is not None and not self.liar.accepts_request(envelope)):
            return
        now_s = self.clock_ms / 1000
        is_client = self.record.has_client(envelope.client)
        checked = self._admission.check(envelope, is_client=is_client)
        decision: Outcome | Refusal | Verdict
        if isinstance(checked, EnvelopeBody):
            is_timed = self.core.followed is not None
            decision = self._admission.take(envelope, checked, now_s, is_timed=is_timed)
        else:
            decision = checked
        if decision is Verdict.SUBMIT:
            self.feed(Submit(envelope, self.timing()))
        elif isinstance(decision, Outcome):
            self._answer(decision)
        elif isinstance(decision, Refusal):
            words = (decision.reason, decision.failure.message)
            number = 0 if self.number is None else self.number
            rejected = Rejected(envelope.digest(), *words, self.record.epoch, number, bytes(64))
            signed = signed_refusal(rejected, self.scope, self.signer, envelope.sig)
            self._send_to_client(envelope.client, signed)
        # A busy member does not answer here. The client repeats its request anyway.

    def vote_on_leases(self) -> None:
        """Vote on the leases that have expired by this machine's clock."""
        if not self.up:
            return
        voter = self.lease_voter
        now_ms = self.clock_ms
        # The caller comes every POLL_MS, by a clock that may be a little faster than this one.
        is_due = voter.has_news() or now_ms + POLL_MS // 2 >= voter.due_ms()
        if is_due and (vote := voter.poll(now_ms, self.signer)) is not None:
            self.feed(Submit(vote))

    def query(self, query: Query) -> None:
        """A client's fast read arrives."""
        operations = decode_query_body(query.body).operations
        if not self.up or not self.may_read(operations):
            return
        if self.liar is not None and not self.liar.answers_reads():
            return
        # Checked now: a read index stays valid if the epoch ends before the answer leaves.
        self.observer.answered(self, operations)
        if may_be_old(operations):
            self._answer_query(query)
        elif self.genesis.trust == "Crash":
            self._proving[query.digest()] = query
            self.feed(ReadIndex(query.digest()))
        else:
            status = self.core.status()
            self._early.append((status.epoch, status.read_index, query))
            self._answer_early()

    def _answer_early(self) -> None:
        """Answer the linearizable reads whose index is executed, unless their epoch has ended."""
        early = self._early
        self._early = []
        for epoch, index, query in early:
            if epoch == self.record.epoch and index > self.store.applied_index:
                self._early.append((epoch, index, query))
            elif epoch == self.record.epoch:
                self._answer_query(query)

    def _on_read_answer(self, answer: ReadAnswer) -> None:
        """The engine has proven that it leads, or that it cannot answer this read."""
        # if it cannot, the client sends the read through the log
        query = self._proving.pop(answer.token, None)
        if query and answer.index is not None and answer.index <= self.store.applied_index:
            self._answer_query(query)

    def _answer_query(self, query: Query) -> None:
        self._send_to_client(query.client, self.reads.reply_to(query))

    @property
    def sends_data(self) -> bool:
        """False if this member gives clients only the hashes of large data."""
        return self.liar is None or self.liar.sends_data()

    def may_read(self, operations: tuple[Read, ...]) -> bool:
        """True if this member has executed everything that it may have confirmed earlier."""
        held = not self.store.is_fetching_state
        applied = self.store.applied_index
        if self.disk.mute is not None or not held or applied < self._read_from:
            return False
        return may_be_old(operations) or self.core.status().shows_newest(applied)

    # --- outputs -------------------------------------------------------------------------------

    def _enqueue(self, ready: Ready) -> None:
        if ready:
            self._queue.append(ready)
            if not self._draining:
                self._drain()

    def _drain(self) -> None:
        """Release outputs in order. Everything that waits for the disk is synced together."""
        if self.disk.busy:
            return
        incarnation = self.incarnation
        self._draining = True
        while self._queue and incarnation == self.incarnation:
            if self._queue[0].persist:
                self._send_early()
                records = [record for ready in self._queue for record in ready.persist]
                replacement = self._compacted_log()
                self.disk.write(records, partial(self._synced, len(self._queue)), replacement)
                break
            self._release(self._queue.popleft())
        if incarnation == self.incarnation:
            self._draining = False

    def _send_early(self) -> None:
        """Send the messages that need not wait for the next write."""
        while self.liar is None:
            ready = next((ready for ready in self._queue if ready.send), None)
            if ready is None or not ready.send[0].early:
                return
            out = ready.send.pop(0)
            self.observer.sent(self, out.message)
            self._send(out)

    def _compacted_log(self) -> list[Record] | None:
        """If a snapshot is due, take it and return the records of the compacted log."""
        if not self._saving_due or self.store.is_fetching_state:
            return None
        self._saving_due = False
        self._saving = self.records.committed
        return self.core.durable(self.checkpoints.saved)

    def _synced(self, count: int) -> None:
        incarnation = self.incarnation
        if self._saving is not None:
            self.snapshot = self._saving
            self._saving = None
        self._draining = True
        for _ in range(count):
            if incarnation == self.incarnation:
                self._release(self._queue.popleft())
        if incarnation == self.incarnation:
            self._draining = False
            self._drain()

    def _on_durable(self, record: Record) -> None:
        for part in expanded([record]):
            self.observer.durable(self, part)

    def _release(self, ready: Ready) -> None:
        for event in ready.events:
            if isinstance(event, Unmuted):  # from now on, the member's signatures count again
                self.observer.event(self, event)
                self.disk.mute = None
        if self.liar is None:
            for out in ready.send:
                self.observer.sent(self, out.message)
                self._send(out)
        elif ready.send:
            for out in self.liar.send(ready.send):
                self._send_lie(out)
        for entry in ready.apply:
            self._apply(entry)
        if ready.transfer is not None:
            self.checkpoints.begin_transfer(ready.transfer)
            self.feed(TransferBegun(ready.transfer[0]))
        if ready.transferred:
            state = self.checkpoints.end_transfer()
            self.comparison.restored()
            self.observer.restored(self, self.store.applied_index, state)
            self.feed(Restored(self.store.applied_index))
        for answer in ready.reads:
            self._on_read_answer(answer)
        self._publish(ready.events)

    def _publish(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, ViewEntered):
                self.view = event.view
            elif isinstance(event, CheckpointStable):
                self._stable(event.index)
            elif isinstance(event, EpochEntered):
                self._enter(event.certified.record.epoch)
            if not isinstance(event, Unmuted):  # was already reported above
                self.observer.event(self, event)
            if isinstance(event, Retired) and self._is_removed:
                self.retire()

    def _apply(self, entry: Entry) -> None:
        index = entry.header.index
        if entry.header.epoch != self.store.record.epoch:
            self.store.enter(self.core.record_of(entry.header.epoch))
        batch = decode_batch(entry.body)
        outcomes = self.store.apply(index, batch, entry.header.hash())
        self.observer.executed(self, index, entry.header.hash(), outcomes)
        for outcome in outcomes:
            self._admission.forget(outcome.request)
            self._answer(outcome)
        if self.core.is_timing:
            self.feed(Executed(batch.envelopes, self.timing(), self._rtts_ms()))
        self.reads.answer_pulls()
        self._answer_early()
        if (state := self.checkpoints.executed(len(entry.body))) is not None:
            self.observer.digested(self, index, state)
        self.comparison.executed(state)
        self.feed(Applied(index, state, self.checkpoints.saved, self.store.has_garbage))

    def _stable(self, index: int) -> None:
        self.checkpoints.stable(index)
        self._saving_due = self._saving_due or self._random.random() < SNAPSHOT
        self.feed(Saved(self.checkpoints.saved))
        # The members' archives are not equally large, so they don't ask at the same time.
        record = self.record
        is_small = record.settings.quota_bytes < VOLUME_BYTES_MIN // 4
        if is_small and index - record.start_index >= EVIDENCE_ENTRIES + self.me % 4 * 4:
            self.feed(Refresh(record.epoch))

    def _send(self, out: Outbound) -> None:
        message = out.message
        frame = encode_message(message) if self.frames or self.world.narrow else b""
        if (self.name, type(message).__name__) in self.world.lost_kinds:
            return
        self._learn_peers()
        for peer in self.peers:
            place = self.places.get(peer.identity)
            if place is not None and out.to in (EVERYONE, place):
                pair = (self.name, peer.name)
                if not self.world.narrow:
                    self.world.deliver(
                        pair, len(frame), peer.receive, self.identity, frame or message
                    )
                elif peer.up and not self.world.loses(pair):
                    channel = self._connection_to(peer).channel
                    channel.put(frame, self.world.now_ms, is_ordered=is_proposal(message))

    def _connection_to(self, peer: Host) -> Connection:
        if peer not in self.outbound or not self.outbound[peer].is_open:
            # As an event of its own, which waits if the peer hangs.
            deliver = partial(self.world.after, 0, peer.receive, self.identity)
            connection = Connection(self.world, (self.name, peer.name), deliver)
            self.outbound[peer] = peer.inbound[self] = connection
        return self.outbound[peer]

    def _send_lie(self, out: Outbound) -> None:
        """Send a liar's message, if it can be encoded, and with the delay that the liar chooses."""
        assert self.liar is not None, "honest members use _send"
        if not self.up:
            return
        try:
            message = decode_message(encode_message(out.message))
        except (msgspec.DecodeError, msgspec.ValidationError, OverflowError):
            return
        delay = self.liar.delay_ms(message)
        if delay:
            self.world.after(delay, self._send, Outbound(out.to, message))
        else:
            self._send(Outbound(out.to, message))

    def _answer(self, outcome: Outcome) -> None:
        if self.number is None:
            return  # answers of replicas that are not members don't count
        if self.liar is not None and not self.liar.sends_replies():
            return
        signed = self.reads.reply_with(outcome)
        if self.genesis.trust != "Crash":
            self._send_to_client(outcome.client, signed)
        elif (proof := self.core.proof_of(outcome.index)) is not None:
            self._send_to_client(outcome.client, Committed(signed, *proof))

    def _send_to_client(self, client: bytes, message: ReplicaMessage) -> None:
        back = self.reply_to.get(client)
        if back is not None:
            self.world.deliver((self.name, "client"), 200, back, self.identity, message)

    def _plan_tick(self) -> None:
        if not self.up or (due := self.core.deadline_ms()) is None:
            return
        now = self.world.now_ms
        moment = max(self._world_ms(due + self._process.behind_ms), now + 1)
        if self._tick_ms <= now or moment < self._tick_ms:
            self._tick_ms = moment
            self._process.expect_tick(self.clock_ms + moment - now)
            self.world.at(moment, self._tick, self.incarnation)

    def _tick(self, incarnation: int) -> None:
        if incarnation == self.incarnation:
            self._compare_states()
            self.feed(None)

    def _compare_states(self) -> None:
        """Send samples of the state. All arrive, which is the worst case for a false alarm."""
        if self.clock_ms < self._compare_at_ms:
            return
        self._compare_at_ms = self.clock_ms + comparison.POLL_MS
        message = self.comparison.poll(self.record)
        divergence = self.comparison.divergence
        assert not (self.honest and divergence), f"{self.name} has stopped answering: {divergence}"
        if message is None:
            return
        if not self.honest:
            lies = (StateSample(sample.index, b"a lie", b"") for sample in message.samples)
            message = StateSamples(tuple(lies))
        for peer in self.peers:
            if peer.up:
                peer.comparison.receive(self.identity, message, peer.record)
