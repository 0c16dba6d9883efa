"""The planner's two inputs: the `Desired` and the `Observed` state of a cluster.

Both inputs are plain data, so the same planner works on both platforms: Kubernetes and local
processes.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from dwcp_protocol.messages.records import ModePolicy
from dwcp_protocol.messages.status import (
    DiskView,
    Divergence,
    HistoryQuery,
    LimitUse,
    LinkState,
    StoreView,
)
from dwcp_runtime.progress import Progress, charged_s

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
    """The state of a member's node. A cordoned node may also be down."""

    READY = "ready"
    NOT_READY = "not ready"
    CORDONED = "cordoned or being drained"
    GONE = "gone"
    TAINTED = "tainted"
    EXCLUDED = "not allowed by spec.podTemplate"
    """The Pod template rules out this node.

    If the template rules out every node, it is probably wrong, and no node gets this state.
    """


@dataclass(frozen=True, slots=True)
class Node:
    """A node and its zone. A `name` of None stands for any unknown node in the zone."""

    name: str | None
    zone: str | None


@dataclass(frozen=True, slots=True)
class Reach:
    """Where a volume can be used.

    A local volume is tied to one node, and leaves `zones` and `nodes` empty. For any other volume,
    `zones` lists the zones in which the volume can be attached. `nodes` lists the nodes to which
    the volume's member can move.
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
    DISK = "DiskFailed"
    DISK_FULL = "DiskFull"
    CONTAINER = "ContainerCannotStart"
    MACHINE = "MachineRefused"
    STUCK = "ExecutionStuck"
    HUNG = "ProcessHung"


@dataclass(frozen=True, slots=True)
class Cause:
    """Why the platform cannot run a process, and what to do."""

    reason: CauseReason
    text: str
    may_pass: bool = False
    """True during a normal wait for a node, a disk or an address. False once it takes too long."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rolling:
    """The settings and the state of a rolling update.

    - `steady_ms`: how long a restarted member must be ready before the next one is stopped.
    - `deadline_ms`: how long a member may take to come back before the update fails.
    - `opens_in_ms`: the time until the maintenance window opens. It is 0 if the window is open, or
      if no window is configured.
    - `settled`: all members have run the new revision successfully. From then on, a member's
      failure is no longer blamed on the update.
    - `failed`: the revision that the user asked for, if it failed and was rolled back.
    """

    deadline_ms: int = 300_000
    steady_ms: int = 0
    opens_in_ms: int = 0
    settled: bool = True
    failed: str | None = None


@dataclass(frozen=True, slots=True)
class SiteRule:
    """The site for which the planner acts, and the URLs that its members can have.

    - `has_policy`: the cluster has a policy. The site then signs its own changes of members.
    - `turn`: the pair (this site's position, number of sites). Sites take turns to restart members.
    """

    name: str
    urls: tuple[str, ...]
    has_policy: bool = True
    turn: tuple[int, int] | None = None


@dataclass(frozen=True, slots=True)
class Desired:
    """The state that the DWCPCluster resource asks for.

    - `adopt`: start from the volumes and genesis of an earlier cluster.
    - `revision`: the revision that members should run; "" disables rolling updates.
    - `volume_bytes`: the size of every volume.
    - `paused`: observe the cluster, but change nothing.
    - `hibernate`: stop all members and keep their data.
    - `restore`: start from a backup, which must be served to the members.
    - `members`: the names of the current members.
    - `count`: the desired number of members, or 0 if unknown.
    - `replace_after_ms`: replace a member that has been failing for this long; 0 for never.
    - `storage_class`: a member whose volume has a different class is replaced.
    - `removals`: members that the user removes. They are replaced unless the cluster scales down.
    - `has_zones`: `spec.placement` lists zones, and members must run in those zones.
    - `hand_over`: asks a leader to step down. The value is that leader's view, as "EPOCH/VIEW".
    - `settings`: changes that the members have yet to agree on, such as "mode Datacenter".
    - `mode`: the rules for choosing the mode.
    - `site`: set if this operator runs one site. `count` then covers only that site's members.
    - `how_to_recover`: the platform's advice for a cluster that cannot go on, for messages.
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
    """Clients with a pending change of signing key or rights. `settings` also lists them."""
    mode: ModePolicy = _AUTO
    hand_over: str | None = None
    has_zones: bool = False
    site: SiteRule | None = None
    trust: str = "Byzantine"
    how_to_recover: str = "see docs/how-to/recover.md"

    @property
    def prefix(self) -> str:
        """The name of a new member, without its number."""
        return f"{self.cluster}-{self.site.name}-" if self.site else f"{self.cluster}-"

    @property
    def has_policy(self) -> bool:
        """True if the sites' policy has replaced the admin key."""
        return self.site is not None and self.site.has_policy

    def is_misplaced(self, member: MemberObserved) -> bool:
        """True if the replica's name or address does not match this site."""
        if self.site is None or not member.endpoint:
            return False
        return member.endpoint not in self.site.urls or not member.name.startswith(self.prefix)


@dataclass(frozen=True, slots=True)
class ObservedMembership:
    """The newest list of members that the operator knows.

    The list comes from one of two places:

    - Normally, from the newest verified epoch record. `is_current` is then true.
    - From the DWCPCluster's status, if the status shows a newer epoch than that record.
      `is_current` is then false, because the operator's records are out of date.

    `used` holds every name that has appeared in a record. These names are never reused. `old_keys`
    lists the members whose identity key must be rotated.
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
    """One member's claim that another has lied. It counts only if enough other members agree."""

    member: str
    kind: str
    view: int
    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """A member's status, signed together with a fresh nonce.

    The signature shows that the member sent the report, not that the report is true.

    - `seen_at`: when the operator asked for the report, in RFC 3339 format.
    - `illness`: the member's explanation of why it cannot commit entries.
    - `suspects`: the members that this member suspects, each with a reason.
    - `round_trip_us`: the member's measured round-trip time to a quorum.
    - `clock_skew_ms`: how far the member's wall clock is ahead of most other members' clocks.
    - `clock_ms`: the member's reading of the cluster's clock.
    - `age_ms`: the age of the report. It is set only for a member of another site.
    - `activity`: the store's revision (as in etcd), and whether the member is stalled. A member is
      stalled if it has waiting requests, but has committed nothing for a second.
    - `query`: the operator's request for the hashes of certain log entries and epoch records.
    - `entry_hashes`, `record_hashes`: the member's answer to `query`.
    - `silences_ms`: the time since the last message from each of the other members.

    The other fields are copied from `StatusView`, which documents them.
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
    disputes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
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
    limits: tuple[LimitUse, ...] = ()
    version: str = ""
    cluster_version: int = 0
    cluster_version_max: int = 0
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
    """The genesis that a member holds. `complete` is true if all members have signed it."""

    hash: bytes
    complete: bool


@dataclass(frozen=True, slots=True)
class GenesisHeld:
    """The genesis that the operator has stored.

    `identities` holds the members' current public keys. `signed` holds the members that have signed
    the genesis. `published` is true if clients can read the fully signed genesis.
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

    - `identity`: the member's public key, which the operator has authenticated.
    - `attempts`: how many times in a row the process has exited soon after starting.
    - `stopped_for_ms`: the time since the last such exit.
    - `revision`: the revision that the member runs, or "" if unknown.
    - `serving`: the platform considers the member ready. The member's own report may differ.
    - `unready_for_ms`: how long the platform has considered the member unready.
    - `steady_for_ms`: how long the platform has considered the member ready.
    - `needs_restart`: the volume has grown, but the new size takes effect only after a restart.
    - `volume_bytes`: the requested size of the volume, or 0 if unknown.
    - `growing`: the volume has not reached the requested size yet.
    - `storage_class`, `zone`, `node`, `node_state`: None if unknown. For a stopped member, `node`
      is the node where it last ran.
    - `reach`: where the volume can be used, or None if unknown.
    - `is_on_dead_node`: the Pod is on a node that is not ready. That node still holds the volume.
    - `was_refused`: the member is new, and the nodes that the planner chose had no room for it.
    - `failing_for_ms`: how long the member has been lagging or not voting. Time counts only while
      the other members have a quorum.
    - `cause`: why the member does not run, if the platform knows.
    - `cannot_be_created`: the platform has refused the last attempt to create the process.
    - `is_starting`: the platform is still preparing the process, or has only just started it.
    - `is_stopping`: the member does not count as running, but its process may not have ended yet.
    - `evicted`: the member is being stopped on purpose, for example by a node drain.
    - `is_remote`: another site runs the member, so only its report is known.
    - `progress`: the work that the member says it must finish before it is ready.
    - `stalled_s`: the time since such work last advanced. It limits `unready_for_ms` and
      `failing_for_ms` (cluster/long_work.py).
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
    is_stopping: bool = False
    evicted: bool = False
    is_remote: bool = False
    progress: Progress | None = None
    stalled_s: float = math.inf

    def charged_ms(self, waited_ms: int) -> int:
        """The part of a wait for this member that counts towards a deadline."""
        return round(1000 * charged_s(waited_ms / 1000, self.stalled_s))

    @property
    def answers(self) -> bool:
        """Whether the member has sent a signed status, even if it is still starting."""
        return self.running and (self.report is not None or self.progress is not None)

    @property
    def ready(self) -> bool:
        """Whether the member runs, and its signed report says that it votes."""
        return self.running and self.report is not None and self.report.ready

    @property
    def fault(self) -> Cause | None:
        """Why the member does not run. None if the cause is unknown or may be temporary."""
        return None if self.cause is None or self.cause.may_pass else self.cause

    @property
    def is_unschedulable(self) -> bool:
        """Whether the scheduler finds no node for the member."""
        return self.cause is not None and self.cause.reason is CauseReason.UNSCHEDULABLE

    @property
    def has_lost_its_log(self) -> bool:
        """Whether the member reports a log so damaged that the member can never vote again."""
        return self.report is not None and self.report.mute == "damaged middle"


@dataclass(frozen=True, slots=True)
class RequestResult:
    """The result of a test request that the operator sent to check that the cluster can commit.

    - `problem`: why the request failed, or None.
    - `was_sent`: false if the operator had no usable client key to sign the request.
    - `proves_quorum`: the request succeeded, although the members' reports showed no quorum.
    """

    problem: str | None = None
    was_sent: bool = True
    proves_quorum: bool = False


@dataclass(frozen=True, slots=True)
class LongWork:
    """The work on a cluster that grows with its data.

    - `stalled_s`: the time since the last advance. It keeps growing after the work has ended.
    - `text`, `left_s`: the progress of the replica that has the most left to do, if any.
    - `advanced_at`: the time of the last advance in RFC 3339, while work is under way.
    """

    stalled_s: float = math.inf
    text: str | None = None
    left_s: float = 0.0
    advanced_at: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Observed:
    """The observed state of a cluster. Members that are not listed do not exist yet.

    - `keys`: true if the signing keys and tokens for creating the genesis are in place.
    - `source`: the state of the backup server during a restore.
    - `joining`: replicas that are about to become members.
    - `former`: removed members that still have a process.
    - `retained`: replicas that are no longer wanted, but still have a volume.
    - `request`: the result of the operator's test request. None if there has been no result since
      the quorum formed.
    - `nodes`: the nodes that may have room for a new member.
    - `dns_problem`: a message, set if DNS lookups fail for all members.
    - `resting_zones`: zones in which the planner must not move members for now. The last move in
      such a zone had no lasting effect, for example because an autoscaler undid it.
    - `lost_history`: a message for the user, set if the members have lost log entries or epochs.
    - `protected`: members that must stay stopped, because they may have the only good copy of the
      data.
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
    work: LongWork = field(default_factory=LongWork)

    @property
    def begun(self) -> bool:
        """Whether the genesis is published. From then on, members vote and restarts need care."""
        return self.genesis is not None and self.genesis.published

    def own(self, names: tuple[str, ...]) -> tuple[MemberObserved, ...]:
        """The members with these names, except for those of other sites."""
        return tuple(member for member in map(self.member, names) if not member.is_remote)

    def member(self, name: str) -> MemberObserved:
        """Return the named member. For an unknown name, return a blank `MemberObserved`."""
        return next(
            (member for member in self.members if member.name == name), MemberObserved(name=name)
        )
