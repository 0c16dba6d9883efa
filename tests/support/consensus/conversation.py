# ruff: noqa: SLF001
"""A cluster of engines with manual message delivery and a readable transcript.

Persisted records are durable immediately, and nothing happens until the test says so. Used by unit
tests and by the traces in tests/traces (command, `----`, what each replica did).
"""

from __future__ import annotations

import shlex
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from random import Random

import msgspec

from dwcp.wire.chain import EntryHeader
from dwcp.wire.constants import CLUSTER_VERSION
from dwcp.wire.envelope import Envelope, EnvelopeBody, envelope_signing_bytes
from dwcp.wire.epoch_chain import CertifiedRecord, RecordsPage
from dwcp.wire.operations import PutRequest
from dwcp.wire.records import Member, Mode, ModePolicy, Protocol, Settings, Trust, scope_of
from dwcp.wire.signing import digest
from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.effects import (
    EVERYONE,
    Alarm,
    Applied,
    EpochEntered,
    FromPeer,
    HandOver,
    Input,
    Order,
    ReadAnswer,
    ReadIndex,
    Ready,
    Record,
    Submit,
    TermRecord,
    Tick,
)
from dwcp_replica.consensus.epochs.keyring import Keys
from dwcp_replica.consensus.epochs.manager import EpochManager
from dwcp_replica.consensus.epochs.protocol_choice import Preference
from dwcp_replica.consensus.replica import Replica
from dwcp_replica.consensus.status import EngineStatus
from dwcp_runtime.wire.epochs import (
    EpochReady,
    Panic,
    Seal,
    SlotCertificate,
    SlotChange,
    SlotProposal,
    SlotVote,
)
from dwcp_runtime.wire.log import Entry, Equivocation, decode_batch
from dwcp_runtime.wire.peer import (
    Append,
    Appended,
    CheckpointVote,
    Commit,
    Entries,
    Fetch,
    Forward,
    NewView,
    PeerMessage,
    Prepare,
    PrePrepare,
    PreVote,
    Transfer,
    ViewChange,
    Vote,
    VoteRequest,
)
from dwcp_runtime.wire.switch import AdminOrder, SwitchRequest
from dwcp_runtime.wire.volume import checkpoint_bytes
from dwcp_sim.clients.admin import NEVER_MS
from dwcp_sim.measurements.costs import is_heartbeat
from dwcp_sim.world.crypto import HashSigner, HashVerifier, genesis_of, member_of
from support.mode_order import mode_order

MODES = ModePolicy()
WALL_MS = 1_700_000_000_000


def core_of(engine: Replica) -> Core:
    """An engine's state in its current epoch, which it hides from the shell."""
    return engine._core


def manager_of(engine: Replica) -> EpochManager:
    return engine._manager


class Conversation:
    """n engines, the messages between them, and what each has executed."""

    def __init__(
        self,
        n: int = 4,
        interval: int = 100,
        timeout_ms: int = 400,
        protocol: Protocol = "pbft",
        trust: Trust = "Byzantine",
        modes: ModePolicy = MODES,
    ) -> None:
        self.n = n
        self.now_ms = 1000
        self.verifier = HashVerifier()
        self.signers = [HashSigner(digest("member", bytes([i]))) for i in range(n)]
        self.client = HashSigner(digest("client"))
        self.admin = HashSigner(digest("admin"))
        for signer in (*self.signers, self.client, self.admin):
            self.verifier.know(signer)
        settings = Settings(interval, timeout_ms, modes=modes)
        genesis = genesis_of("talk", self.signers, self.client.public_key, settings, protocol)
        self.genesis = msgspec.structs.replace(genesis, trust=trust, admin=self.admin.public_key)
        self.keys = [Keys(signer) for signer in self.signers]
        self.named = {signer.public_key: i for i, signer in enumerate(self.signers)}
        """The current or former owner of each key."""
        self.records: list[list[Record]] = [[] for _ in range(n)]
        self.executed: list[list[tuple[int, bytes]]] = [[] for _ in range(n)]
        self.due: list[deque[Entry]] = [deque() for _ in range(n)]
        self.executing = [False] * n
        self.bytes_since_checkpoint: dict[int, int] = {}
        """By index. As in the real store, large entries make a checkpoint due."""
        self.inbox: list[tuple[int, int, PeerMessage]] = []
        self.cut: set[tuple[int, int]] = set()
        self.down: set[int] = set()
        self.connected: frozenset[int] = frozenset()
        """The members whose connections are open. One that is also down is frozen."""
        self.delay_ms = 0
        """How long each member has been delayed recently."""
        self.wall_shift_ms = [0] * n
        self.has_garbage: Callable[[int], bool] = lambda _index: False
        """Given an executed index, whether compacted events still wait to be deleted."""
        self.transcript: list[str] = []
        self.damaged: dict[int, str] = {}
        self.supported: dict[int, int] = {}
        """The cluster version that a replica supports from its next start on."""
        self.sequence = 0
        self.rng = [Random(f"talk {i}") for i in range(n)]
        self.reads: list[list[ReadAnswer]] = [[] for _ in range(n)]
        self.replicas = [self._engine(i) for i in range(n)]
        for i in range(n):
            self.feed(i, Tick(self.now_ms, WALL_MS + self.now_ms))
        self.transcript.clear()

    def _engine(self, me: int) -> Replica:
        return Replica(
            genesis=self.genesis,
            me=me if me < len(self.genesis.members) else None,
            signer=self.signers[me],
            verifier=self.verifier,
            records=self.records[me],
            draw=self.rng[me].randrange,
            mute=self.damaged.get(me),
            keys=self.keys[me],
            supported=self.supported.get(me, CLUSTER_VERSION),
        )

    def core(self, member: int) -> Core:
        """A member's state in its current epoch."""
        return core_of(self.replicas[member])

    def manager(self, member: int) -> EpochManager:
        """What a member keeps across epochs."""
        return manager_of(self.replicas[member])

    # --- test actions ----------------------------------------------------------------------------

    def envelope(self, key: str, value: str, client: HashSigner | None = None) -> Envelope:
        """A signed envelope with one put."""
        client = client or self.client
        self.sequence += 1
        body = msgspec.msgpack.encode(
            EnvelopeBody(1, self.sequence, 0, (PutRequest(key.encode(), value.encode()),))
        )
        sig = client.sign(envelope_signing_bytes(self.genesis.hash(), body))
        return Envelope(client.public_key, body, sig)

    def submit(self, member: int, key: str, value: str) -> Envelope:
        """Submit a client's envelope to one member."""
        envelope = self.envelope(key, value)
        self.feed(member, Submit(envelope))
        return envelope

    def receive(self, member: int, sender: int, message: PeerMessage) -> None:
        """Hand a message to a member, as if `sender` had sent it."""
        place = self.place_of(member, sender)
        if place is not None:
            self.feed(member, FromPeer(place, message))

    def known_to(self, me: int) -> list[int]:
        """The replicas that a member knows, in its own numbering."""
        peers = self.replicas[me].peers
        if peers == self.genesis.members:
            return list(range(len(peers)))
        return [self.named[peer.identity] for peer in peers]

    def place_of(self, member: int, other: int) -> int | None:
        """The number by which `member` knows another replica."""
        if other >= len(self.signers):
            return other  # a learner that exists only in the test
        if len(self.named) > len(self.signers):
            record = self.replicas[other].status().record
            mine = self.keys[other].of(record)[0].public_key
            peers = [peer.identity for peer in self.replicas[member].peers]
            return peers.index(mine) if mine in peers else None
        known = self.known_to(member)
        return known.index(other) if other in known else None

    def rekey(self, me: int) -> HashSigner:
        """Give a replica a new key, which the next epoch record may list."""
        before = self.signers[me].public_key
        following = HashSigner(digest("following", before))
        self.verifier.know(following)
        self.named[following.public_key] = me
        self.keys[me].expect(following)
        self.signers[me] = following
        return following

    def join(self) -> int:
        """Add a replica that has the genesis but is not a member yet. Return its number."""
        me = self.n
        self.n += 1
        self.signers.append(HashSigner(digest("member", bytes([me]))))
        self.verifier.know(self.signers[me])
        self.keys.append(Keys(self.signers[me]))
        self.named[self.signers[me].public_key] = me
        self.records.append([])
        self.executed.append([])
        self.due.append(deque())
        self.executing.append(False)
        self.rng.append(Random(f"talk {me}"))
        self.reads.append([])
        self.wall_shift_ms.append(0)
        self.replicas.append(self._engine(me))
        self.feed(me, Tick(self.now_ms, WALL_MS + self.now_ms))
        return me

    def member(self, me: int) -> Member:
        """A replica's entry in an epoch record."""
        return member_of(me, self.signers[me].public_key, "talk")

    def order(
        self,
        members: list[int],
        to: int = 0,
        protocol: Protocol | None = None,
    ) -> AdminOrder:
        """Give one replica the admin's order that makes these replicas the members."""
        record = self.replicas[to].status().record
        unsigned = AdminOrder(
            record.epoch,
            protocol or record.protocol,
            tuple(map(self.member, members)),
            bytes(64),
            expires_ms=NEVER_MS,
        )
        signed = unsigned.signing_bytes(scope_of(self.genesis, record))
        order = msgspec.structs.replace(unsigned, sig=self.admin.sign(signed))
        self.feed(to, Order(order))
        return order

    def set_mode(self, mode: Mode, protocol: Protocol | None = None) -> None:
        """Give the first replica the admin's order for a fixed spec.mode."""
        record = self.replicas[0].status().record
        modes = ModePolicy(first=mode)
        self.feed(0, Order(mode_order(self.genesis, record, self.admin, modes, protocol)))

    def deliver(self) -> None:
        """Deliver messages in order, and those they cause, until none is left."""
        for _ in range(100):
            if not self.inbox:
                return
            self.deliver_once()
        raise AssertionError("messages are still in flight after 100 rounds")

    def deliver_once(self) -> None:
        """Deliver the messages in flight. Messages that they cause stay queued."""
        for source, target, message in self.step():
            here = target < self.n and (source, target) not in self.cut
            if here and not self.down & {source, target}:
                self.receive(target, source, message)

    def step(self) -> list[tuple[int, int, PeerMessage]]:
        """Remove the messages in flight without delivering them."""
        arrived = self.inbox
        self.inbox = []
        return arrived

    def wait(self, ms: int) -> None:
        """Let time pass for everyone, in steps of 50 ms, delivering as it goes."""
        for _ in range(0, ms, 50):
            self.now_ms += 50
            for i in range(self.n):
                if i not in self.down:
                    wall_ms = WALL_MS + self.now_ms + self.wall_shift_ms[i]
                    self.feed(i, Tick(self.now_ms, wall_ms, self.delay_ms, self.connected))
            self.deliver()

    def crash(self, member: int) -> None:
        """Stop a member, but keep its disk."""
        self.down.add(member)

    def restart(self, member: int) -> None:
        """Restart a member from its disk."""
        self.down.discard(member)
        self.executed[member].clear()
        self.replicas[member] = self._engine(member)
        self.feed(member, Tick(self.now_ms, WALL_MS + self.now_ms))

    def status_after_restart(self, member: int, records: int) -> EngineStatus:
        """The status of a second engine that starts from a member's first `records` records."""
        engine = Replica(
            genesis=self.genesis,
            me=member,
            signer=self.signers[member],
            verifier=self.verifier,
            records=self.records[member][:records],
            draw=lambda _: 0,
        )
        engine.step(Tick(self.now_ms, WALL_MS + self.now_ms))
        return engine.status()

    def hand_over(self, member: int, to: int | None = None) -> None:
        """Ask a member to give up the primary role."""
        self.feed(member, HandOver(to))

    def alarm(self, member: int) -> None:
        """Give a member a reason to PANIC."""
        self.feed(member, Alarm())

    def prefer(
        self,
        members: Iterable[int],
        protocol: Protocol,
        at_start: Protocol,
    ) -> None:
        """Tell these members which protocol the decided mode prefers."""
        for member in members:
            self.feed(member, Preference(protocol, at_start))

    def isolate(self, member: int) -> None:
        """Cut a member off from all others."""
        for other in range(self.n):
            self.cut |= {(member, other), (other, member)}

    def read(self, member: int, token: str) -> None:
        """Ask a member for a read that does not go through the log."""
        self.feed(member, ReadIndex(token.encode()))

    def values(self, member: int) -> list[bytes]:
        """The values that a member has executed, in order."""
        return [value for _, value in self.executed[member]]

    def record_status(self) -> None:
        """Add each member's status to the transcript."""
        for i, replica in enumerate(self.replicas):
            s = replica.status()
            state = "active" if s.active else "changing"
            epoch = f"e{s.epoch} " if s.epoch else ""
            executed = [value.decode() for value in self.values(i)]
            self.transcript.append(
                f"{i}: {epoch}v{s.view} {state} last {s.last} final {s.final} stable {s.stable} "
                f"executed {executed}"
            )

    # --- effects ---------------------------------------------------------------------------------

    def feed(self, me: int, event: Input | Preference) -> None:
        """Give a member's engine one input, and carry out what it returns."""
        ready = self.replicas[me].step(event)
        self._transcribe(me, ready)
        self.records[me] += ready.persist
        self.reads[me] += ready.reads
        for out in ready.send:
            everyone = self.known_to(me)
            named = everyone[out.to] if out.to < len(everyone) else out.to
            targets = everyone if out.to == EVERYONE else [named]
            self.inbox += [(me, target, out.message) for target in targets if target != me]
        self.due[me] += ready.apply
        if self.executing[me]:
            return  # keep the order: the running execution finishes first
        self.executing[me] = True
        while self.due[me]:
            self.feed(me, self.execute(me, self.due[me].popleft()))
        self.executing[me] = False
        self.after(me, ready)

    def execute(self, me: int, entry: Entry) -> Applied:
        """Record what a member executes, and return the input that notifies its engine."""
        batch = decode_batch(entry.body)
        for envelope in batch.envelopes:
            body = msgspec.msgpack.decode(envelope.body, type=EnvelopeBody)
            for op in body.operations:
                assert isinstance(op, PutRequest)
                self.executed[me].append((entry.header.index, op.value))
        index = entry.header.index
        settings = self.replicas[me].record.settings
        size_bytes = self.bytes_since_checkpoint.get(index - 1, 0) + len(entry.body)
        is_large = size_bytes >= checkpoint_bytes(settings.quota_bytes)
        due = is_large or index % settings.checkpoint_interval == 0
        self.bytes_since_checkpoint[index] = 0 if due else size_bytes
        return Applied(index, self.state(me) if due else None, has_garbage=self.has_garbage(index))

    def after(self, me: int, ready: Ready) -> None:
        """Handle an engine's other effects."""

    def state(self, me: int) -> bytes:
        """The digest of what a member has executed. Only the start of a large value counts."""
        executed = [(index, value[:1000]) for index, value in self.executed[me]]
        return digest("state", repr(executed).encode())

    def _transcribe(self, me: int, ready: Ready) -> None:
        for record in ready.persist:
            self.transcript.append(f"{me}: persist {describe_record(record)}")
        for out in ready.send:
            if not is_heartbeat(out.message):
                to = "all" if out.to == EVERYONE else str(out.to)
                self.transcript.append(f"{me}: -> {to} {describe(out.message)}")
        for entry in ready.apply:
            self.transcript.append(f"{me}: execute {describe_header(entry.header)}")
        for read in ready.reads:
            where = "the log" if read.index is None else f"i{read.index}"
            self.transcript.append(f"{me}: read at {where}")
        self.transcript += [f"{me}: {describe_event(event)}" for event in ready.events]


def describe_header(header: EntryHeader) -> str:
    return f"v{header.term} i{header.index} {header.hash().hex()[:4]}"


def describe(message: PeerMessage) -> str:
    name = type(message).__name__
    match message:
        case PrePrepare(entry):
            return f"{name} {describe_header(entry.header)}"
        case Prepare(header) | Commit(header) | CheckpointVote(header):
            return f"{name} {describe_header(header)}"
        case ViewChange():
            prepared = describe_header(message.prepared.header) if message.prepared else "none"
            return f"{name} v{message.view} log {len(message.log)} prepared {prepared}"
        case NewView(election, first):
            by = ",".join(str(change.member) for change in election.changes)
            return f"{name} by {by} first {describe_header(first.header)}"
        case Forward(envelopes):
            return f"{name} {len(envelopes)}"
        case Fetch(_, start):
            return f"{name} from i{start}"
        case Entries(entries, _, certificate):
            return f"{name} {len(entries)} to {certificate.kind} {certificate.header.index}"
        case Equivocation(first, second):
            return f"{name} {describe_header(first)} / {describe_header(second)}"
    return describe_raft(message) or name + describe_ending(message)


def describe_raft(message: PeerMessage) -> str:
    name = type(message).__name__
    match message:
        case Append():
            return describe_append(message)
        case Appended(_, term, index, rejected):
            return f"{name} v{term} i{index}{' rejected' if rejected else ''}"
        case VoteRequest(_, term, pre, _, log):
            return f"{name} v{term}{' pre' if pre else ''} log {len(log)}"
        case PreVote(_, term, granted):
            return f"{name} v{term} {'yes' if granted else 'no'}"
        case Vote(_, term, last_term, last_index, last_hash):
            return f"{name} v{term} for v{last_term} i{last_index} {last_hash.hex()[:4]}"
        case Transfer(_, term, to):
            return f"{name} v{term} to {to}"
    return ""


def describe_ending(message: PeerMessage) -> str:
    match message:
        case Seal():
            return f" e{message.epoch} log {len(message.log)} {type(message.trigger).__name__}"
        case SlotProposal():
            by = ",".join(str(seal.member) for seal in message.value.seals)
            return f" v{message.view} {message.value.record.hash().hex()[:4]} from {by}"
        case SlotVote():
            return f" {message.phase} v{message.view} {message.value.hex()[:4]}"
        case SlotChange():
            return f" v{message.view} {'prepared' if message.prepared else 'nothing'}"
        case RecordsPage(records):
            return f" {' '.join(describe_epoch(one) for one in records)}"
        case EpochReady() | SwitchRequest() | Panic():
            return f" e{message.epoch} of {message.member}"
    return ""


def describe_epoch(certified: CertifiedRecord) -> str:
    r = certified.record
    return f"e{r.epoch} {r.protocol} start {r.start_index} leader {r.leader} barred {r.barred}"


def describe_append(message: Append) -> str:
    attachments = [f"{c.kind} {describe_header(c.header)}" for c in message.certificates]
    attachments += [f"election v{election.view}" for election in message.elections]
    entries = [describe_header(entry.header) for entry in message.entries]
    words = [f"Append v{message.term}", *entries]
    return " ".join(words) + (f" with {', '.join(attachments)}" if attachments else "")


def describe_record(record: Record) -> str:
    name = type(record).__name__.removesuffix("Record")
    entry = getattr(record, "entry", None)
    if entry is not None:
        return f"{name} {describe_header(entry.header)}"
    certificate = getattr(record, "certificate", None)
    if isinstance(certificate, SlotCertificate):
        return f"{name} v{certificate.view} {certificate.value.hex()[:4]}"
    if certificate is not None:
        return f"{name} {certificate.kind} {describe_header(certificate.header)}"
    if isinstance(record, TermRecord):
        return f"{name} v{record.term} {'with my vote' if record.vote else 'without a vote'}"
    certified = getattr(record, "certified", None)
    if certified is not None:
        return f"{name} {describe_epoch(certified)}"
    view = getattr(getattr(record, "change", record), "view", None)
    return f"{name} v{view}" if view is not None else name


def describe_event(event: object) -> str:
    name = type(event).__name__
    if isinstance(event, EpochEntered):
        return f"{name} {describe_epoch(event.certified)} me={event.me}"
    fields = {f: getattr(event, f) for f in event.__slots__ if f not in {"evidence", "state"}}  # type: ignore[attr-defined]
    details = " ".join(f"{key}={value}" for key, value in fields.items())
    return f"{name} {details}"


def replay(text: str) -> str:
    """Run the commands of a trace, and return the trace with the actual output."""
    talk = Conversation()
    blocks: list[str] = []
    for block in text.strip().split("\n\n"):
        lines = block.split("\n")
        at = lines.index("----") if "----" in lines else len(lines)
        commands = lines[:at]
        talk.transcript.clear()
        for command in commands:
            if not command.startswith("#"):
                talk = run(talk, command)
        blocks.append("\n".join([*commands, "----", *(talk.transcript or ["ok"])]))
    return "\n\n".join(blocks) + "\n"


def run(talk: Conversation, command: str) -> Conversation:
    """Run one command of a trace."""
    name, *words = shlex.split(command)
    options = dict(_options(words))
    plain = [word for word in words if "=" not in word]
    if name == "cluster":
        return Conversation(
            **{key: int(v) if v.isdecimal() else v for key, v in options.items()}  # type: ignore[arg-type]
        )
    if name == "submit":
        for key, value in options.items():
            talk.submit(int(plain[0]), key, value)
        return talk
    actions: dict[str, Callable[..., None]] = {
        "deliver": talk.deliver,
        "wait": talk.wait,
        "isolate": talk.isolate,
        "heal": talk.cut.clear,
        "crash": talk.crash,
        "restart": talk.restart,
        "hand-over": talk.hand_over,
        "read": lambda member: talk.read(member, "read"),
        "status": talk.record_status,
        "order": lambda *members: talk.order(list(members)),
        "join": talk.join,
        "alarm": talk.alarm,
    }
    actions[name](*map(int, plain))
    return talk


def _options(words: list[str]) -> Iterator[tuple[str, str]]:
    for word in words:
        if "=" in word:
            key, value = word.split("=", 1)
            yield key, value
