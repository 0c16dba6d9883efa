"""The inputs and outputs of the engine.

The engine processes one input at a time and returns a `Ready`. The shell stores everything in
`persist` on disk, in order. Only then does it send messages, execute entries and report events.

Inputs and outputs are Structs, because creating a frozen dataclass takes several times as long.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from itertools import takewhile
from operator import attrgetter

from msgspec import Struct, field

from dwcp.wire.chain import Certificate, View
from dwcp.wire.envelope import Envelope
from dwcp.wire.epoch_chain import CertifiedRecord, PackedRecords
from dwcp.wire.signing import Count, Hash
from dwcp.wire.sites import SitesOrder
from dwcp_runtime.wire.epochs import Seal, SlotCertificate, SlotChange, SlotProposal, SlotValue
from dwcp_runtime.wire.log import Entry, Evidence
from dwcp_runtime.wire.peer import AnyElection, PeerMessage, ViewChange, Vote
from dwcp_runtime.wire.switch import AdminOrder

EVERYONE = -1
"""The address of a message to all other members."""


class ViewChangeReason(StrEnum):
    """Why a replica asked for a new view. Also used as a metric label."""

    TIMEOUT = "timeout"
    SILENT = "silent"
    SLOW = "slow"
    EQUIVOCATION = "equivocation"
    JOINED = "joined"
    RESIGNED = "resigned"
    RESTARTED = "restarted"
    HANDOVER = "handover"
    READMIT = "readmit"
    QUORUM_LOST = "quorum-lost"


class PanicReason(StrEnum):
    """Why a replica asks to end the epoch in PBFT (epochs.md, PANIC).

    Also used as a metric label.
    """

    ELECTIONS_FAILED = "elections-failed"
    STARVED = "starved"


# --- records on disk, which a restart needs ------------------------------------------------


class EntryRecord(Struct, frozen=True, array_like=True, tag="entry"):
    """An accepted entry. It replaces the old entry at its index and all later ones."""

    entry: Entry


class CertificateRecord(Struct, frozen=True, array_like=True, tag="certificate"):
    """The highest prepared certificate, a final certificate, or a stable checkpoint."""

    certificate: Certificate


class BranchRecord(Struct, frozen=True, array_like=True, tag="branch"):
    """The chain of the highest prepared certificate, which a new view is about to replace."""

    entries: tuple[Entry, ...]


class ViewChangeRecord(Struct, frozen=True, array_like=True, tag="view-change"):
    """This replica's VIEW-CHANGE. It signs nothing below this view, and repeats the same bytes."""

    change: ViewChange


class ElectionRecord(Struct, frozen=True, array_like=True, tag="election"):
    """A verified election certificate, and where its term starts."""

    election: AnyElection
    start_index: Count
    start_hash: Hash
    start_term: Count


class EnteredRecord(Struct, frozen=True, array_like=True, tag="entered"):
    """This replica has entered the view of this election certificate. Its entries follow.

    `first` is the view's first entry, if the log begins after it.
    """

    view: View
    election: Hash
    first: Entry | None = None


class TermRecord(Struct, frozen=True, array_like=True, tag="term"):
    """Raft: the current term, below which this replica signs nothing, and its vote in it, if any.

    For term 1, only the leader writes this record, before it starts to lead.
    """

    term: View
    vote: Vote | None


class EvidenceRecord(Struct, frozen=True, array_like=True, tag="evidence"):
    """A proof that a member lied."""

    evidence: Evidence


class BaseRecord(Struct, frozen=True, array_like=True, tag="base"):
    """The log begins after this entry, which a stable checkpoint proves.

    Earlier entries are deleted.

    `certificate` and `body` are those of this entry, if they are known. They are sent to members
    that are behind. `stamp_ms` is the agreed time of the entry.
    """

    index: Count
    hash: Hash
    term: Count
    stamp_ms: Count
    certificate: Certificate | None
    body: bytes = b""


class SealedRecord(Struct, frozen=True, array_like=True, tag="sealed"):
    """This replica has ended an epoch with this SEAL. It signs nothing more in its log."""

    seal: Seal


class SlotVoteRecord(Struct, frozen=True, array_like=True, tag="slot-vote"):
    """This replica has accepted a value in this view of the slot.

    `proposed` is its own proposal, if it made one.
    """

    view: Count
    value: SlotValue
    proposed: SlotProposal | None = None


class SlotPreparedRecord(Struct, frozen=True, array_like=True, tag="slot-prepared"):
    """A quorum has accepted a value in the slot. Stored before this replica's COMMIT."""

    certificate: SlotCertificate


class SlotChangeRecord(Struct, frozen=True, array_like=True, tag="slot-change"):
    """This replica has asked for this view of the slot. It signs nothing below it."""

    change: SlotChange


class EpochBegun(Struct, frozen=True, array_like=True, tag="epoch"):
    """The next epoch's record is decided. The following records belong to that epoch."""

    certified: CertifiedRecord


class EpochsRepeated(Struct, frozen=True, array_like=True, tag="epochs"):
    """Stands for an EpochBegun of each kept epoch record, when a new log file repeats them."""

    records: PackedRecords


Record = (
    EntryRecord
    | BaseRecord
    | CertificateRecord
    | BranchRecord
    | ViewChangeRecord
    | ElectionRecord
    | EnteredRecord
    | TermRecord
    | EvidenceRecord
    | SealedRecord
    | SlotVoteRecord
    | SlotPreparedRecord
    | SlotChangeRecord
    | EpochBegun
    | EpochsRepeated
)


def expanded(records: Iterable[Record]) -> Iterator[Record]:
    """The records of a log, with each EpochsRepeated replaced by what it stands for."""
    for record in records:
        if isinstance(record, EpochsRepeated):
            yield from map(EpochBegun, record.records.unpacked())
        else:
            yield record


# --- events for tests and operators -------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ViewChangeStarted:
    """This replica has asked for `view`, or has voted for its Raft candidate."""

    view: int
    reason: ViewChangeReason


@dataclass(frozen=True, slots=True)
class ViewEntered:
    """This replica takes part in `view`, led by `primary`."""

    view: int
    primary: int


@dataclass(frozen=True, slots=True)
class SteppedDown:
    """This replica no longer leads `term`, because no quorum answers or nothing becomes final."""

    term: int
    reason: ViewChangeReason


@dataclass(frozen=True, slots=True)
class Panicked:
    """This replica asks to end the epoch in PBFT, because Raft makes no progress in `term`."""

    term: int
    reason: PanicReason


@dataclass(frozen=True, slots=True)
class CheckpointStable:
    """A quorum agrees on the state after `index`."""

    index: int
    state: bytes


@dataclass(frozen=True, slots=True)
class EvidenceFound:
    """`member` has been proven to lie."""

    member: int
    kind: str
    evidence: Evidence


@dataclass(frozen=True, slots=True)
class MessageRefused:
    """A message was dropped and changed nothing. `reason` is a fixed word."""

    sender: int
    kind: str
    reason: str


@dataclass(frozen=True, slots=True)
class StateDiverged:
    """The state of this replica differs from a stable checkpoint, so the replica must stop."""

    index: int
    mine: bytes
    stable: bytes


@dataclass(frozen=True, slots=True)
class TransferStarted:
    """A state transfer has started, because the log no longer leads to this checkpoint."""

    index: int
    reason: str


@dataclass(frozen=True, slots=True)
class TransferDone:
    """A state transfer is complete. `received_bytes` were received from other members."""

    index: int
    received_bytes: int


@dataclass(frozen=True, slots=True)
class SourceLied:
    """`member` sent an invalid part of the state. It will not be asked again."""

    member: int
    index: int


@dataclass(frozen=True, slots=True)
class Halted:
    """This replica must stop: more than f members have lied, or its own data is wrong."""

    reason: str
    is_outdated: bool = False
    """True if nothing is broken, but the cluster needs newer code."""


@dataclass(frozen=True, slots=True)
class EpochSealed:
    """This replica has ended `epoch`. `reason` is the kind of trigger, as a fixed word."""

    epoch: int
    reason: str


@dataclass(frozen=True, slots=True)
class EpochEntered:
    """A new epoch record is decided.

    `me` is this replica's number, or None if it isn't a member.
    """

    certified: CertifiedRecord
    me: int | None


@dataclass(frozen=True, slots=True)
class Unmuted:
    """A replica that had lost the end of its log can sign again, beginning with this epoch."""

    epoch: int


@dataclass(frozen=True, slots=True)
class Retired:
    """A quorum of the members of `epoch`, or of a later one, has the state at its start.

    Replicas that are no longer members can stop, and erase their key.
    """

    epoch: int


Event = (
    ViewChangeStarted
    | ViewEntered
    | SteppedDown
    | Panicked
    | CheckpointStable
    | EvidenceFound
    | MessageRefused
    | StateDiverged
    | TransferStarted
    | TransferDone
    | SourceLied
    | Halted
    | EpochSealed
    | EpochEntered
    | Unmuted
    | Retired
)


# --- outputs ---------------------------------------------------------------------------------


class Outbound(Struct, frozen=True):
    """A message to one member, or to all others (EVERYONE). Ready explains `early`."""

    to: int
    message: PeerMessage
    early: bool = False


class ReadAnswer(Struct, frozen=True):
    """The answer to a ReadIndex: read once `index` is executed.

    None: send the read through the log.
    """

    token: bytes
    index: int | None


class Ready(Struct):
    """What the shell must do, in the order of the fields. It must wait until `persist` is on disk.

    - `send`: messages at the front that are marked as early may leave before `persist` is on disk,
      but not before the `persist` of every earlier Ready is.
    - `transfer`: after `apply`, prepare the state for a transfer to this checkpoint (index, state
      digest), and answer with TransferBegun. The engine then writes the parts through the state
      that it was given.
    - `transferred`: the transfer is complete. Answer with Restored.
    - `progress`: the part of this one step's message that was useful; all of it from 1 on. Charge
      its sender for the rest (net/throttle.py).
    """

    persist: list[Record] = field(default_factory=list)
    send: list[Outbound] = field(default_factory=list)
    apply: list[Entry] = field(default_factory=list)
    transfer: tuple[int, bytes] | None = None
    transferred: bool = False
    events: list[Event] = field(default_factory=list)
    reads: list[ReadAnswer] = field(default_factory=list)
    progress: float = 0.0

    def merge(self, later: Ready) -> None:
        """Add the effects of a later step, so that one write to disk serves both."""
        self.persist += later.persist
        self.send += later.send
        self.apply += later.apply
        self.events += later.events
        self.reads += later.reads
        if later.transfer is not None:  # it replaces an older transfer, even a complete one
            self.transfer = later.transfer
            self.transferred = False
        self.transferred = self.transferred or later.transferred

    def take_early(self) -> list[Outbound]:
        """Return and remove the messages that may leave before `persist` is on disk."""
        early = list(takewhile(attrgetter("early"), self.send))
        del self.send[: len(early)]
        return early

    def mark_persisted(self) -> None:
        """Note that the records are on disk."""
        self.persist = []

    def __bool__(self) -> bool:
        return bool(
            self.persist
            or self.send
            or self.apply
            or self.transfer
            or self.transferred
            or self.events
            or self.reads
        )


# --- inputs ----------------------------------------------------------------------------------


class Tick(Struct, frozen=True):
    """The current time.

    `now_ms` has any starting point and never goes back. `wall_ms` is Unix time. It may jump, and
    decides nothing.
    """

    now_ms: int
    wall_ms: int
    delay_ms: int = 0
    """The longest recent delay of this process, by its own work, its disk or other processes."""
    connected: frozenset[int] = frozenset()
    """The peers with an open connection, as in `FromPeer`. That of a dead process is closed."""
    arriving: frozenset[int] = frozenset()
    """The peers whose large messages are arriving, at least at the slowest supported rate."""
    leaving: frozenset[int] = frozenset()
    """The peers that have not yet confirmed all large messages to them (limits/channel.py)."""
    round_trip_ms: int = 0
    """The measured round trip to a quorum, or 0 if it is unknown."""


class FromPeer(Struct, frozen=True):
    """A decoded message, received over the authenticated connection of member `sender`."""

    sender: int
    message: PeerMessage


class Timing(Struct, frozen=True):
    """When something happened, for state/judge.py. The time of a `Tick` is too coarse for that."""

    now_ms: float
    own_ms: float
    """The total time that this member has worked, or waited for a processor or for its disk."""


class Submit(Struct, frozen=True):
    """A client's request. Its signature and client have already been checked."""

    envelope: Envelope
    timing: Timing | None = None
    """Set only if it came over its client's own connection. A slow leader could otherwise send
    requests to the backups just before it orders them, and so look fast."""


class Applied(Struct, frozen=True):
    """The state machine has executed entries up to `index`. `state` is its digest at a checkpoint.

    A restart would continue from `saved`, so earlier entries are no longer needed for it. With
    `has_garbage`, it needs more entries to complete a compaction, even without client requests.
    """

    index: int
    state: bytes | None
    saved: int = 0
    has_garbage: bool = False


class Saved(Struct, frozen=True):
    """A restart would continue from the state at `index`."""

    index: int


class TransferBegun(Struct, frozen=True):
    """The state is ready for the transfer of the checkpoint at `index`. Nothing is executed now."""

    index: int


class Restored(Struct, frozen=True):
    """The state is now that of the checkpoint at `index`, and it is saved."""

    index: int


class HandOver(Struct, frozen=True):
    """Give up the lead: this replica is about to stop, or `to` would be faster."""

    to: int | None = None


class Stopping(Struct, frozen=True):
    """This replica is about to stop. Its log must prove all that it has executed, for a backup."""


class Refresh(Struct, frozen=True):
    """The evidence of `epoch` takes too much disk space, and only the epoch's end frees it."""

    epoch: int


class Executed(Struct, frozen=True):
    """The requests of one entry were executed. Needed only while `Replica.is_timing`."""

    envelopes: tuple[Envelope, ...]
    timing: Timing
    rtts_ms: dict[bytes, float]
    """The measured round trips to the other members, by key."""


class ReadIndex(Struct, frozen=True):
    """A read that does not go through the log (Raft under Crash trust; Ongaro 2014, section 6.4).

    `token` identifies it in the ReadAnswer. The answer comes when this replica has proven that it
    leads.
    """

    token: bytes


class Order(Struct, frozen=True):
    """An order of the admin or of sites for the next epoch, not checked yet."""

    switch: AdminOrder | SitesOrder


class Alarm(Struct, frozen=True):
    """The shell asks to end the epoch (PANIC)."""


Input = (
    Tick
    | FromPeer
    | Submit
    | Applied
    | Saved
    | TransferBegun
    | Restored
    | HandOver
    | Refresh
    | Executed
    | Stopping
    | ReadIndex
    | Order
    | Alarm
)
