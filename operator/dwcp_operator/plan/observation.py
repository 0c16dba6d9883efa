"""The planner's two inputs: the `Desired` and the `Observed` state of a cluster.

They are plain data, and are the same for both *platforms*: Kubernetes and local processes.

- An *epoch* is a period with fixed members. A signed *record* lists them, and the first record is
  the *genesis*. A *view* is the term of one leader within an epoch.
- A *revision* identifies one version of the members' Pod template.
- A *site* is one of several operators that share a cluster.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from dwcp.wire.records import ModePolicy
from dwcp.wire.status import DiskView, Divergence, HistoryQuery, LinkState, StoreView

_AUTO = ModePolicy(detect=True)


class Volume(StrEnum):
    """The observed state of a member's volume."""

    ABSENT = "absent"
    PRESENT = "present"


class Source(StrEnum):
    """The state of the server that provides a backup."""

    ABSENT = "absent"
    STARTING = "starting"
    SERVING = "serving"


class NodeState(StrEnum):
    """The state of a member's node. A cordoned one may also be down."""

    READY = "ready"
    NOT_READY = "not ready"
    CORDONED = "cordoned or being drained"
    GONE = "gone"
    TAINTED = "tainted"
    EXCLUDED = "not allowed by spec.podTemplate"
    """Set only if another node is allowed. A template that allows none is probably a mistake."""


@dataclass(frozen=True, slots=True)
class Node:
    """A node and its zone. Without a name, it stands for the zone's unknown nodes."""

    name: str | None
    zone: str | None


@dataclass(frozen=True, slots=True)
class Reach:
    """Where a volume can be used.

    A local volume is tied to one node. For other volumes, `zones` are the zones where a node could
    attach the volume, and `nodes` are the nodes to which its member could move now.
    """

    volume: str
    is_local: bool
    zones: frozenset[str | None] = frozenset()
    nodes: tuple[Node, ...] = ()


class CauseReason(StrEnum):
    """Why the platform cannot run a process. The status shows these values in its conditions."""

    IMAGE = "ImageUnavailable"
    UNSCHEDULABLE = "Unschedulable"
    UNBOUND = "VolumeUnbound"
    MOUNT = "VolumeNotMounted"
    MEMORY = "OutOfMemory"
    CRASH = "CrashLoop"
    CONTAINER = "ContainerCannotStart"
    MACHINE = "MachineRefused"
    STUCK = "ExecutionStuck"


@dataclass(frozen=True, slots=True)
class Cause:
    """Why the platform cannot run a process, and what to do."""

    reason: CauseReason
    text: str
    may_pass: bool = False
    """True if the process only waits for a node, a disk or an address, and not for too long yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rolling:
    """How members are brought to another revision.

    - `steady_ms`: how long a restarted member must be ready before the next one is stopped.
    - `deadline_ms`: how long a member may take to come back before the step fails.
    - `opens_in_ms`: time until the maintenance window opens; 0 if it is open or there is none.
    - `settled`: all members have run this revision together, so failures are not blamed on it.
    - `failed`: the requested revision, if it failed and was rolled back to this one.
    """

    deadline_ms: int = 300_000
    steady_ms: int = 0
    opens_in_ms: int = 0
    settled: bool = True
    failed: str | None = None


@dataclass(frozen=True, slots=True)
class SiteRule:
    """The site for which the planner acts, and the URLs that its members can have.

    - `has_policy`: members change by the site's signed list, and not with the admin key.
    - `turn`: the site's position and the number of sites. Sites restart members in this order.
    """

    name: str
    urls: tuple[str, ...]
    has_policy: bool = True
    turn: tuple[int, int] | None = None


@dataclass(frozen=True, slots=True)
class Desired:
    """What the resource asks for.

    - `adopt`: start from the volumes and genesis of an earlier cluster.
    - `revision`: the revision that members should run; "" disables rolling updates.
    - `volume_bytes`: the size of every volume.
    - `paused`: only observe.
    - `hibernate`: stop all members and keep their data.
    - `restore`: start from a backup, which must be served to the members.
    - `members`, `count`: the current members, and the desired number (0 if unknown).
    - `replace_after_ms`: replace a member that has been failing for this long; 0 for never.
    - `storage_class`: a member whose volume has a different class is replaced.
    - `removals`: members that the user removes. They are replaced unless the cluster scales down.
    - `has_zones`: spec.placement names the zones, and members must run in them.
    - `hand_over`: "EPOCH/VIEW". The leader of that view is to hand over.
    - `settings`: changes that the members have yet to agree on, such as "mode Datacenter".
    - `mode`: the inputs that decide which mode runs.
    - `site`: set if the operator is a site. `count` then covers only the site's own members.
    """

    cluster: str
    members: tuple[str, ...]
    adopt: bool = False
    revision: str = ""
    rolling: Rolling = field(default_factory=Rolling)
    volume_bytes: int = 0
    paused: bool = False
    hibernate: bool = False
    restore: bool = False
    count: int = 0
    replace_after_ms: int = 0
    storage_class: str | None = None
    removals: frozenset[str] = frozenset()
    settings: tuple[str, ...] = ()
    pending_clients: tuple[str, ...] = ()
    """The clients whose key or rights have yet to change. `settings` names them too."""
    mode: ModePolicy = _AUTO
    hand_over: str | None = None
    has_zones: bool = False
    site: SiteRule | None = None
    trust: str = "Byzantine"

    @property
    def prefix(self) -> str:
        """The name of a new member, without its number."""
        return f"{self.cluster}-{self.site.name}-" if self.site else f"{self.cluster}-"

    @property
    def has_policy(self) -> bool:
        """True if the sites' policy governs the members, and not the admin key."""
        return self.site is not None and self.site.has_policy

    def is_misplaced(self, member: MemberObserved) -> bool:
        """True for a replica without the site's name or address."""
        if self.site is None or not member.endpoint:
            return False
        return member.endpoint not in self.site.urls or not member.name.startswith(self.prefix)


@dataclass(frozen=True, slots=True)
class ObservedMembership:
    """The members according to the newest verified epoch record, or to a newer stored status.

    `used` are the names in any record, which are never reused. `is_current` is false if the members
    come only from the status. `old_keys` are the members whose identity key must be rotated.
    """

    epoch: int
    members: tuple[str, ...]
    used: frozenset[str]
    is_current: bool = True
    old_keys: tuple[str, ...] = ()
    known_for_ms: int = field(default=0, compare=False)
    """How long the operator has known this epoch."""


@dataclass(frozen=True, slots=True)
class EvidenceSeen:
    """Evidence that one member reports against another. It counts only if enough others agree."""

    member: str
    kind: str
    view: int
    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """A member's status, signed together with a fresh nonce.

    The signature shows that the member sent it, not that it is true.

    - `seen_at`: when the operator asked, in RFC 3339.
    - `illness`: the member's reason for not committing.
    - `suspects`: the members that it suspects, each with a reason.
    - `round_trip_us`: its measured round trip to a quorum.
    - `clock_skew_ms`: how far its wall clock is ahead of those of most members.
    - `clock_ms`: its reading of the cluster's clock.
    - `age_ms`: the time since it was asked. Only set for a member of another site.
    - `activity`: its store's revision, and whether requests wait after a second without a commit.
    - `entry_hashes`, `record_hashes`: its answer to `query`.
    - `silences_ms`: the time since it last heard each of the other members.

    The other fields are those of StatusView.
    """

    epoch: int
    view: int = 0
    active: bool = False
    primary: str = ""
    mode: str = ""
    final_index: int
    applied_index: int
    stable_checkpoint: int = 0
    stable_state: str = ""
    ready: bool = False
    mute: str | None = None
    evidence: tuple[EvidenceSeen, ...] = ()
    seen_at: str
    settled: bool = False
    documents_behind: bool = False
    illness: str | None = None
    divergence: Divergence | None = None
    suspects: Mapping[str, str] = field(default_factory=dict)
    round_trip_us: int | None = None
    store: StoreView | None = None
    clock_skew_ms: int | None = None
    clocks_disagree: bool = False
    links: Mapping[str, LinkState] = field(default_factory=dict)
    unresolved: tuple[str, ...] = ()
    silences_ms: tuple[int, ...] = ()
    loss_percent: Mapping[str, int] = field(default_factory=dict)
    disk_stalled: bool = False
    disk: DiskView | None = None
    refusing: frozenset[str] = frozenset()
    version: str = ""
    machine_version_needed: int | None = None
    round_trips_us: Mapping[str, int] = field(default_factory=dict)
    clock_ms: int | None = None
    age_ms: int = 0
    activity: tuple[int, bool] = (0, False)
    last_index: int = 0
    query: HistoryQuery | None = None
    entry_hashes: Mapping[int, str] = field(default_factory=dict)
    record_hashes: Mapping[int, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class GenesisSeen:
    """The hash of a member's admin-signed genesis, and whether all members have signed it."""

    hash: bytes
    complete: bool


@dataclass(frozen=True, slots=True)
class GenesisHeld:
    """The stored genesis: its hash, the members' current keys, and who has signed it.

    `published` says that clients can read the complete genesis.
    """

    hash: bytes
    identities: Mapping[str, bytes]
    signed: frozenset[str]
    published: bool

    @property
    def complete(self) -> bool:
        """True when every member has signed."""
        return self.signed == frozenset(self.identities)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberObserved:
    """One member as seen now.

    - `identity`: its public key, with proof and MAC verified.
    - `attempts`: consecutive runs that ended before the member was steady.
    - `stopped_for_ms`: the time since the last such run.
    - `revision`: the revision that it runs; "" if unknown.
    - `serving`: the platform considers it ready, whatever the member reports.
    - `unready_for_ms`, `steady_for_ms`: how long the platform has found it unready, or ready.
    - `needs_restart`: its volume has grown, but the new size needs a restart.
    - `volume_bytes`: the requested size, 0 if unknown. `growing`: not reached yet.
    - `storage_class`, `zone`, `node`, `node_state`: None if unknown. A member that does not run
      keeps its last node.
    - `reach`: where its volume can be used; None if unknown.
    - `is_on_dead_node`: its Pod, and so its volume, is held by a node that is not ready.
    - `was_refused`: it is new, and found no room in the place that the planner chose.
    - `failing_for_ms`: how long it has not voted, or has lagged, while the others had a quorum.
    - `cause`: why it does not run, if the platform knows.
    - `cannot_be_created`: the platform has refused the last attempt to create its process.
    - `is_starting`: the platform still prepares its process, or has only just started it.
    - `evicted`: it is being stopped on purpose, as by a drain.
    - `is_remote`: another site runs it, so only its report is known.
    """

    name: str
    volume: Volume = Volume.ABSENT
    running: bool = False
    endpoint: str = ""
    attempts: int = 0
    last_exit: int | None = None
    stopped_for_ms: int = 0
    identity: bytes | None = None
    genesis: GenesisSeen | None = None
    report: Report | None = None
    revision: str = ""
    serving: bool = False
    unready_for_ms: int = 0
    steady_for_ms: int = 0
    needs_restart: bool = False
    volume_bytes: int = 0
    growing: bool = False
    storage_class: str | None = None
    zone: str | None = None
    node: str | None = None
    node_state: NodeState | None = None
    reach: Reach | None = None
    is_on_dead_node: bool = False
    was_refused: bool = False
    failing_for_ms: int = 0
    cause: Cause | None = None
    cannot_be_created: bool = False
    is_starting: bool = False
    evicted: bool = False
    is_remote: bool = False

    @property
    def ready(self) -> bool:
        """Whether the member runs, and its signed report says that it votes."""
        return self.running and self.report is not None and self.report.ready

    @property
    def fault(self) -> Cause | None:
        """Why the member does not run, unless it may only need more time."""
        return None if self.cause is None or self.cause.may_pass else self.cause

    @property
    def is_unschedulable(self) -> bool:
        """Whether the scheduler finds no node for the member."""
        return self.cause is not None and self.cause.reason is CauseReason.UNSCHEDULABLE

    @property
    def has_lost_its_log(self) -> bool:
        """Whether the member reports damage after which it can never vote again."""
        return self.report is not None and self.report.mute == "damaged middle"


@dataclass(frozen=True, slots=True)
class RequestResult:
    """What became of a request that the operator sent through the log.

    - `problem`: why it did not get through.
    - `was_sent`: false if there was no usable client key.
    - `proves_quorum`: it got through while too few members were seen to vote.
    """

    problem: str | None = None
    was_sent: bool = True
    proves_quorum: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Observed:
    """The observed state of a cluster. Members that are not listed do not exist yet.

    - `keys`: no keys or tokens have to be created for the genesis.
    - `source`: the state of the backup server during a restore.
    - `joining`: future members. Their reports say nothing about the rest of the cluster.
    - `former`: removed members that still have a process.
    - `retained`: replicas that are no longer wanted, but still have a volume.
    - `request`: the result of the operator's test request, if any since the quorum formed.
    - `nodes`: the nodes that may have room for a new member.
    - `dns_problem`: set if the operator can resolve none of the members' names.
    - `resting_zones`: zones where members must not move for now, because a move was undone.
    - `lost_history`: how the members contradict what the operator has verified, and what to do.
    - `protected`: members that must not run, because they may have the only good copy.
    """

    keys: bool = False
    source: Source = Source.ABSENT
    genesis: GenesisHeld | None = None
    members: tuple[MemberObserved, ...] = field(default=())
    membership: ObservedMembership | None = None
    joining: tuple[MemberObserved, ...] = ()
    former: tuple[str, ...] = ()
    retained: tuple[str, ...] = ()
    request: RequestResult | None = None
    nodes: tuple[Node, ...] = ()
    dns_problem: str | None = None
    resting_zones: frozenset[str | None] = frozenset()
    lost_history: str | None = None
    protected: tuple[str, ...] = ()

    @property
    def begun(self) -> bool:
        """Whether the genesis is published. From then on, a restart can cost a vote."""
        return self.genesis is not None and self.genesis.published

    def own(self, names: tuple[str, ...]) -> tuple[MemberObserved, ...]:
        """The members with these names, except for those of other sites."""
        return tuple(member for member in map(self.member, names) if not member.is_remote)

    def member(self, name: str) -> MemberObserved:
        """The member with this name. An unknown name gives a member without volume or process."""
        return next(
            (member for member in self.members if member.name == name), MemberObserved(name=name)
        )
