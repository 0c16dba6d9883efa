"""The JSON documents that a replica serves: its status, and proofs of faults.

The Kubernetes operator and the command line read these structs. Fields have defaults, because a new
replica knows few of them until it gets the *genesis*, the record that founds its cluster.

An *epoch* is a part of the log with fixed members, and a *view* is one leader's term in it. An
entry is *final* once it can never be replaced. A *learner* is a replica that copies data but does
not vote yet.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct, structs

from dwcp.wire.quorum import agreed_highest
from dwcp.wire.records import Mode, Protocol
from dwcp.wire.signing import Count

Suspicion = Literal["lied", "unheard", "silent", "mute", "old-epoch", "lagging"]
"""Why a member is suspected: it is proven to have lied, was never seen, has been silent for
seconds, reports that it signs nothing, is in an old epoch, or is more than a checkpoint behind."""
LeaderChangeReason = Literal[
    "epoch",
    "protocol",
    "handover",
    "resigned",
    "restarted",
    "disconnected",
    "silent",
    "timeout",
    "slow",
    "quorum-lost",
    "equivocation",
    "panic",
    "readmit",
    "joined",
]
"""Why a member began to follow another leader (docs/reference/switching.md)."""
LinkState = Literal["up", "late", "down"]
"""A link is up while it is connected and messages arrive, and down after seconds of silence. In
between it is late. This keeps members from reporting "up" and "down" at once when a peer stops."""
Phase = Literal["Waiting", "Running", "Refused", "Removed"]
CLOCK_SKEW_S: Final = 5
"""A smaller skew is not reported: a delayed message looks the same, and it does no harm."""


class EvidenceSummary(Struct, frozen=True, rename="camel"):
    """A member that is proven to have lied, and the view and index of the lie."""

    member: str
    kind: str
    view: int
    index: int


class EvidenceView(Struct, frozen=True, rename="camel"):
    """A proof against a member, as MessagePack: a wire Evidence, and the record of its epoch."""

    member: str
    kind: str
    view: int
    index: int
    proof: bytes
    record: bytes


class PeerView(Struct, frozen=True, rename="camel"):
    """Another replica, as this one sees it. Unknown values are null.

    - `role`: a member of the current epoch, a learner that the admin has named, or a former member
    - `connected`: our connection to it is open
    - `last_contact_ms`: the time since its last frame
    - `final_index`, `view`, `epoch`: what it last reported. These are only hints.
    - `rtt_us`, `jitter_us`, `loss`, `rate_bps`: the link's measurements, as in NetworkView
    - `lag`: how many final entries it is behind this replica, according to its own report
    - `suspicion`: why it is suspected
    """

    name: str
    connected: bool = False
    last_contact_ms: int | None = None
    final_index: int | None = None
    view: int | None = None
    rtt_us: int | None = None
    jitter_us: int | None = None
    loss: float | None = None
    rate_bps: int | None = None
    epoch: int | None = None
    role: Literal["member", "learner", "former"] = "member"
    lag: int | None = None
    suspicion: Suspicion | None = None


class NetworkView(Struct, frozen=True, rename="camel"):
    """Network measurements. `loss` is the share of lost segments, from 0 to 1."""

    rtt_us: int | None = None
    jitter_us: int | None = None
    loss: float | None = None
    rate_bps: int | None = None


class LeaderChange(Struct, frozen=True, rename="camel"):
    """A new term, view or epoch, with the names of the leaders. `at_ms` is Unix time."""

    before: str
    after: str
    reason: LeaderChangeReason
    epoch: int
    view: int
    at_ms: int


class ModesView(Struct, frozen=True, rename="camel"):
    """The mode that the members decided on, and the measurements behind the decision.

    - `fixed`: the settings name the mode, so the measurements don't change it
    - `network`: the median of the members' reports
    - `reach`: this member's own links to a quorum
    - `asked`: a mode that fits the network better, while the members wait before they switch to it
    - `reports`: the number of members whose reports are stored
    - `commit_ms`: the median time of recent entries from proposal to final. Only the leader has it.
    """

    decided: str = "Internet"
    fixed: bool = False
    asked: str | None = None
    switches: int = 0
    reports: int = 0
    network: NetworkView = NetworkView()
    reach: NetworkView = NetworkView()
    commit_ms: float | None = None


class StoreView(Struct, frozen=True, rename="camel"):
    """The size of the replicated state, and its quota.

    - `size_bytes`: data and history
    - `data_bytes`: the size without the history, which no compaction can reduce
    - `full`: the alarm NOSPACE is raised, so puts fail
    - `corrupt`: the alarm CORRUPT is raised, so writes fail
    - `retained_bytes`: the history that counts towards a full store, because a retention is set
    """

    size_bytes: Count
    data_bytes: Count
    quota_bytes: Annotated[int, Meta(ge=1, le=2**62)]
    full: bool
    compact_revision: Count
    corrupt: bool = False
    retained_bytes: Count = 0


def agreed_store(reported: Iterable[StoreView | None], f: int) -> StoreView | None:
    """The (f+1)-th highest value of each field, or None if there are fewer reports.

    Liars cannot make a store look fuller than an honest member finds it.
    """
    rows = [structs.astuple(store) for store in reported if store is not None]
    fields: list[Any] = [agreed_highest(column, f, 0) for column in zip(*rows, strict=True)]
    return StoreView(*fields) if len(rows) > f else None


class DiskView(Struct, frozen=True, rename="camel"):
    """A member's disk, in bytes.

    `used_bytes` are all its files, and `state_bytes` is the state's file with its free pages. With
    `is_low`, the member asks the others to refuse writes.
    """

    used_bytes: Count = 0
    free_bytes: Count = 0
    state_bytes: Count = 0
    is_low: bool = False


class Divergence(Struct, frozen=True, rename="camel"):
    """A member's state differs from that of too many others to be part of a quorum.

    The cause is an entry between `first_index` and `last_index`. `is_machine` means that the user's
    own state machine has given different results.
    """

    first_index: Count
    last_index: Count
    is_machine: bool

    @property
    def cause(self) -> str:
        """The entries and the likely cause, for a message."""
        entries = f"entries {self.first_index} to {self.last_index}"
        if self.first_index == self.last_index:
            entries = f"entry {self.last_index}"
        if self.is_machine:
            why = "it is not deterministic, or the members have different code"
            return f"the state machine gave different results in {entries} ({why})"
        return f"{entries} had different effects (a bug in DWCP, or faulty hardware)"


class HistoryQuery(Struct, frozen=True):
    """Asks for a status with the hashes of this epoch's record and of this entry."""

    epoch: Count
    index: Count


class StatusView(Struct, frozen=True, rename="camel", kw_only=True):
    """A replica's status. Fields that need a genesis are null until there is one.

    Hashes are hexadecimal.

    - `record`: the hash of the current epoch record
    - `members`: the names of its members, by number. `id` is this replica's number.
    - `settled`: a quorum of the members holds the start of the epoch
    - `documents_behind`: this replica has not caught up on documents with a quorum since it started
    - `disk_free_bytes`: the free space on the disk of the data directory
    - `epoch_reason`: why the epoch before ended, if this process saw it: switch, evidence, panic or
      equivocation
    - `healthy`: this replica has committed recently, or is idle and could commit. Otherwise
      `illness` gives the reason.
    - `commit_age_ms`: the time since an entry last became final in this process
    - `clock_skew_ms`: how far its wall clock is ahead of those of most members (negative: behind)
    - `clocks_disagree`: the members' wall clocks differ, and too few agree to tell which are wrong
    - `links`: the link to each other member. Empty while it starts, or waits for its disk.
    - `unresolved`: the members that it cannot connect to, because DNS gives no address
    - `loss_percent`: the share of lost packets to each member whose link keeps losing them
    - `disk_stalled`: writes to the log take longer than a request timeout
    - `refusing`: the limits that keep refusing an owner, as in "leases (client/web)"
    - `clock_ms`: its reading of the cluster's clock
    - `leader_changes`: the number of new terms, views and epochs in this process, by reason
    - `entry_hashes`, `record_hashes`: the answer to a HistoryQuery, by index and by epoch, as far
      as the replica still has them. It adds a few recent entries. All of them are executed.
    - `started_at`: UTC, in the format of RFC 3339
    """

    cluster: str = ""
    namespace: str = ""
    cluster_id: str | None = None
    name: str
    id: int | None = None
    phase: Phase = "Waiting"
    reason: str | None = None
    mode: Mode = "Internet"
    modes: ModesView | None = None
    protocol: Protocol = "pbft"
    epoch: Count | None = None
    view: Count | None = None
    active: bool = False
    primary: str | None = None
    leader_changes: dict[LeaderChangeReason, int] = {}
    last_leader_change: LeaderChange | None = None
    role: Literal["primary", "backup", "leader", "follower", "learner", "waiting"] = "waiting"
    record: str | None = None
    members: tuple[str, ...] = ()
    is_member: bool = False
    settled: bool = False
    documents_behind: bool = False
    last_index: int = 0
    prepared_index: int = 0
    final_index: Count = 0
    applied_index: Count = 0
    entry_hashes: dict[int, str] = {}
    record_hashes: dict[int, str] = {}
    checkpoint_seq: int = 0
    stable_checkpoint: int = 0
    stable_state: str | None = None
    log_base: int = 0
    log_bytes: int = 0
    disk_free_bytes: int | None = None
    disk: DiskView | None = None
    epoch_reason: str | None = None
    saved_index: int = 0
    snapshot_index: int = 0
    state_transfer: int | None = None
    state_transfer_left: int = 0
    revision: Count = 0
    store: StoreView | None = None
    pending_requests: int = 0
    refusing: tuple[str, ...] = ()
    ready: bool = False
    healthy: bool = False
    illness: str | None = None
    divergence: Divergence | None = None
    commit_age_ms: int | None = None
    clock_skew_ms: int | None = None
    clocks_disagree: bool = False
    links: dict[str, LinkState] = {}
    unresolved: tuple[str, ...] = ()
    loss_percent: dict[str, Annotated[int, Meta(ge=1, le=100)]] = {}
    disk_stalled: bool = False
    mute: str | None = None
    evidence: tuple[EvidenceSummary, ...] = ()
    peers: tuple[PeerView, ...] = ()
    version: str = ""
    cluster_version: Count | None = None
    machine_version_needed: Count | None = None
    """The oldest version of the machine that its log or its state still needs."""
    clock_ms: Count | None = None
    pid: int = 0
    started_at: str = ""


def plain(text: str, length_max: int = 300) -> str:
    """Make untrusted text safe to print: one short line without control characters."""
    return "".join(character if character.isprintable() else "?" for character in text[:length_max])
