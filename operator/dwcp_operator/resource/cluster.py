"""The custom resource DWCPCluster as pydantic models: what users write and what they read back.

The custom resource definition (crds/) and its reference page (docs/reference/) are generated
from these models; field docstrings are their descriptions. Field names are camelCase in a
manifest and snake_case here. Unknown fields are refused.

The operator applies a spec by having the members agree on an epoch record: a signed list of the
members, clients and settings. Each change starts a new epoch. The first record is the genesis.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal, Self

from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    ValidationInfo,
    field_validator,
    model_validator,
)
from pydantic.json_schema import SkipJsonSchema

from dwcp.wire.constants import SITE_CLIENTS_MAX
from dwcp.wire.quorum import size_problem
from dwcp.wire.records import DEFAULTS, Settings
from dwcp_operator.resource import applicability, rules, sites
from dwcp_operator.resource.access import (
    CLIENTS_MAX,
    DEFAULT_CLIENT,
    NO_ADMIN,
    CertificateStatus,
    ClientSpec,
    ClientStatus,
    Gateway,
    GatewayStatus,
    Tls,
    clients_problem,
    gateway_problem,
)
from dwcp_operator.resource.backup_store import FILE_OR_TIME, INSTANT_PATTERN, BackupStore
from dwcp_operator.resource.documents import Documents
from dwcp_operator.resource.fields import (
    DURATION,
    EMPTY,
    Label,
    Model,
    Size,
    Time,
    checked,
    refuse,
)
from dwcp_operator.resource.metadata import ExtraMetadata
from dwcp_operator.resource.modes import Modes
from dwcp_operator.resource.pods import (
    MachineName,
    MachineSpec,
    Monitoring,
    Placement,
    PodTemplate,
    Resources,
    StoredTemplate,
    Tracing,
    Upgrade,
    machine_setting,
)
from dwcp_operator.resource.problems import is_notable
from dwcp_operator.resource.sites import (
    SLOTS,
    OwnSite,
    PolicyStatus,
    SharedPolicy,
    SiteStatus,
    is_founding,
)
from dwcp_operator.resource.store import (
    AppendOnly,
    Compaction,
    DiskStatus,
    StoreStatus,
    quota_bytes,
    quota_problem,
)
from dwcp_operator.resource.template import PodOverrides
from dwcp_runtime.wire.volume import MIB, VOLUME_PER_QUOTA

GROUP: Final = "dwcp.dev"
VERSION: Final = "v1alpha1"
KIND: Final = "DWCPCluster"
PAUSED_ANNOTATION: Final = "dwcp.dev/paused"
RESTART_ANNOTATION: Final = "dwcp.dev/restart"
ROTATE_KEYS_ANNOTATION: Final = "dwcp.dev/rotate-keys"
ROTATE_ADMIN_KEY_ANNOTATION: Final = "dwcp.dev/rotate-admin-key"
REMOVE_MEMBERS_ANNOTATION: Final = "dwcp.dev/remove-members"
HAND_OVER_ANNOTATION: Final = "dwcp.dev/hand-over"
BOOTSTRAP_ANNOTATION: Final = "dwcp.dev/bootstrap"
ORIGINAL_ANNOTATION: Final = "dwcp.dev/original"
"""On a claim: the UID of the claim or of its DWCPCluster. Any other value marks a restored copy."""
APPLIED_ANNOTATION: Final = "dwcp.dev/last-applied"
"""On a local cluster: the spec and annotations of the last applied manifest, as JSON."""
PLURAL: Final = "dwcpclusters"
SINGULAR: Final = "dwcpcluster"
SHORT_NAMES: Final = ("dwcp",)
CATEGORIES: Final = ("all",)
API_VERSION: Final = f"{GROUP}/{VERSION}"

Role = Literal["leader", "follower", "waiting", "stopped", "unknown"]
ConditionType = Literal[
    "Available",
    "Progressing",
    "Degraded",
    "QuorumAtRisk",
    "ByzantineFault",
    "ZonesSpread",
    "NodesSpread",
    "StoreFull",
    "LimitReached",
    "Consistent",
    "Impaired",
    "SitesIndependent",
    "Ready",
    "Stalled",
]


def _replicas(value: int, info: ValidationInfo) -> int:
    refuse(size_problem(value, info.data.get("trust", "Byzantine")))
    return value


class Storage(ExtraMetadata):
    """The volume of each member."""

    size: Size = "1Gi"
    """Size of each member's volume, which determines the default quota. You can increase it if the
    StorageClass allows that. If the increase is refused, you can set the old size again. For local
    clusters, it is the disk space that each member may use."""
    storage_class_name: Label | None = None
    """StorageClass of the volumes (default: the default class). If you change it, the members are
    replaced one by one by new members on volumes of the new class."""
    reclaim: Literal["Retain", "Delete"] = "Retain"
    """What happens to the volumes when the resource is deleted. Retain keeps them, and a new
    resource with the same name adopts them. Delete removes them with all data."""


class BackupSource(BackupStore):
    """A backup that another cluster's members have signed."""

    file: (
        Annotated[
            str,
            Field(min_length=1, max_length=512, json_schema_extra={"pattern": rules.FILE_PATTERN}),
        ]
        | None
    ) = None
    """Path of the backup on the claim's volume, below bucket.url or, for local clusters, on this
    machine."""
    time: Annotated[str, Field(max_length=29, pattern=INSTANT_PATTERN)] | None = None
    """Restore the data as it was at this time, such as 2026-01-01T14:30:00Z. Without file, all
    backups are searched."""
    genesis_hash: Annotated[str, Field(pattern=rules.HASH_PATTERN)]
    """Genesis hash of the cluster that was backed up, from its status or from the DWCPBackup: 64
    hex digits. Everything else in the backup is checked against it."""
    accepted_loss: Annotated[str, Field(max_length=1024)] = ""
    """If the old cluster has permanently lost its quorum, describe the data loss that you accept.
    The new cluster's genesis records this text."""
    accept_unproven: bool = False
    """Restore the backup although the old cluster's records in this namespace show that it rests on
    former members' keys. Set it only if you are sure that nobody has replaced the backup."""
    machine: MachineName | None = None
    """The state machine that may be imported to check the backup, as MODULE:CLASS. You need it only
    if neither spec.machine nor spec.policy names it, as at a site that has no policy yet."""

    @field_validator("file")
    @classmethod
    def _stays_in_its_store(cls, file: str | None, info: ValidationInfo) -> str | None:
        # Without a store, this is a file on the user's own machine, which can have any name.
        store = info.data.get("claim") or info.data.get("bucket")
        if file is not None and (store or "\0" in file):
            refuse(rules.file_problem(file))
        return file

    @model_validator(mode="after")
    def _names_a_backup(self) -> Self:
        if self.file is None and self.time is None:
            refuse(FILE_OR_TIME)
        return self


class Bootstrap(Model):
    """The source of a new cluster's data."""

    backup: BackupSource
    """Start from a backup, with new members and keys."""


class ClusterSpec(Model):
    """The desired state of the cluster."""

    trust: Literal["Byzantine", "Crash"] = "Byzantine"
    """Which faults the cluster tolerates. Byzantine: some members may lie, be compromised or stop.
    Crash: members may only stop; a single lying member can destroy acknowledged writes."""
    replicas: Annotated[
        int,
        AfterValidator(_replicas),
        Field(json_schema_extra={"format": "int32"}, validate_default=True),
    ] = 4
    """Number of members. With trust Byzantine: 4 to 13. Of 4, 7, 10 or 13 members, 1, 2, 3 or 4 may
    lie or be down. On three zones, use 6: two may be down, but only one may lie. With trust Crash:
    1, 3 or 5, of which 0, 1 or 2 may be down."""
    mode: Literal["Auto", "Datacenter", "Hybrid", "Internet"] = "Auto"
    """The mode: Datacenter and Hybrid run Raft, and PBFT after failures; Internet runs PBFT. Auto
    starts with Internet and follows the measured network. With trust Crash, Auto is Datacenter."""
    modes: Modes = Field(default_factory=Modes, json_schema_extra=EMPTY)
    """The thresholds by which mode Auto chooses."""
    storage: Storage = Field(default_factory=Storage, json_schema_extra=EMPTY)
    """The volume of each member."""
    quota: Size | None = None
    """Limit of the store's size, with its history: at most 8Gi. Absent: the largest that fits the
    volume, which is a quarter of spec.storage.size without spec.logRetention. A higher quota
    applies once the volumes have grown."""
    compaction: Compaction | None = None
    """How much history the store keeps. If that does not fit the quota, writes are refused.
    Absent: as much as there is room for."""
    append_only: AppendOnly | None = None
    """Prefixes whose keys can be created, but not changed, deleted or given a lease, whatever a
    client's rights. At most 16, of 1 to 50 characters each."""
    image: Annotated[str, Field(min_length=1, max_length=512)] | None = None
    """Container image of the members (default: the operator's own image). With spec.machine or
    spec.site, backups and restores use it too."""
    machine: MachineSpec | None = None
    """A state machine of your own, which runs beside the keys. A change restarts members one at a
    time, and takes effect once all of them have the code."""
    resources: Resources = Field(default_factory=Resources, json_schema_extra=EMPTY)
    """Compute resources of each member."""
    placement: Placement = Field(default_factory=Placement, json_schema_extra=EMPTY)
    """Where members run."""
    pod_template: PodOverrides | None = None
    """A partial Pod that is merged over the members' Pods. Their container is named replica. A
    change restarts members one at a time."""
    job_pod_template: PodOverrides | None = None
    """A partial Pod that is merged over the Pods for this cluster's backups, restore and recovery.
    Their container is named backup."""
    service: ExtraMetadata | None = None
    """Labels and annotations of the Services, except for the gateways'."""
    upgrade: Upgrade = Field(default_factory=Upgrade, json_schema_extra=EMPTY)
    """How a change to the members' Pods is rolled out."""
    monitoring: Monitoring = Field(default_factory=Monitoring, json_schema_extra=EMPTY)
    """Objects for Prometheus and Grafana."""
    tracing: Tracing | None = None
    """Send OpenTelemetry traces from members and gateways. Absent: off. A change restarts members
    one at a time."""
    replace_after: Annotated[str, DURATION, checked(rules.REPLACE_AFTER.problem)] = "1800s"
    """Replace a member that has not voted, or has lagged, for this long, if the others have a
    quorum: 30s or more. 0s means never; use it before long maintenance. A member that lost its
    volume, has a log that cannot be repaired, or is proven to lie, is replaced at once."""
    hibernate: bool = False
    """Stop all members and keep their volumes. Set it to false to start them again."""
    request_timeout: Annotated[str, DURATION, checked(rules.REQUEST_TIMEOUT.problem)] = (
        f"{DEFAULTS.request_timeout_ms // 1000}s"
    )
    """How long a request may take before members replace the leader: 100ms to 60s. Members wait at
    least five round trips to a quorum, and up to four times the timeout if they are overloaded."""
    clients: Annotated[
        tuple[ClientSpec, ...], Field(strict=False, min_length=1, max_length=CLIENTS_MAX)
    ] = (DEFAULT_CLIENT,)
    """The clients that may connect, and their rights. Each gets a key of its own. A client that is
    given no rights has none. The first name cannot change."""
    documents: Documents | None = None
    """Settings of shared documents. If absent, the settings that administrators made through a
    client are kept."""
    tls: Tls | None = None
    """The certificate that the members show to clients. Absent: each member shows its own, which
    clients verify against the epoch records."""
    gateway: Gateway | None = None
    """Gateways for programs that use etcd's API. Absent: none."""
    log_retention: Size | None = None
    """How much old log each member keeps on its volume for incremental backups, such as 256Mi.
    A member that is low on disk space deletes it. Absent: none. A change restarts members one at a
    time."""
    bootstrap: Bootstrap | None = None
    """Where the data of a new cluster comes from. Absent: the cluster starts empty, unless an
    earlier one with the same name has left volumes."""
    site: OwnSite | None = None
    """This site, in a cluster of several sites. Absent: this operator runs all members."""
    policy: SharedPolicy | None = None
    """What the sites agree on. A site approves a policy by applying it."""

    @property
    def client_names(self) -> tuple[str, ...]:
        """The names of the clients. Programs use the first by default."""
        return tuple(client.name for client in self.clients)

    @property
    def replace_after_ms(self) -> int:
        """Milliseconds after which a failing member is replaced; 0 for never."""
        return rules.duration_ms(self.replace_after)

    @property
    def quota_bytes(self) -> int:
        """The quota in bytes, once the volumes have their size."""
        return quota_bytes(self.quota, self.storage.size, self.log_retention)

    @property
    def settings(self) -> Settings:
        """The settings for the epoch record, unless the cluster has a policy."""
        compaction = self.compaction or Compaction()
        return Settings(
            request_timeout_ms=rules.duration_ms(self.request_timeout),
            modes=self.modes.policy(self.mode, self.trust),
            quota_bytes=self.quota_bytes,
            keep_ms=compaction.keep_ms,
            keep_revisions=compaction.revisions or 0,
            keep_all=compaction.keep_all,
            machine=machine_setting(self.machine),
            append_only=tuple(sorted(set(self.append_only or ()))),
            log_retention_bytes=rules.size_bytes(self.log_retention or "0") or 0,
        )

    @property
    def machine_names(self) -> list[str]:
        """The state machines that this spec allows a restore to import."""
        machine = self.policy.machine if self.policy else self.machine
        names = [] if machine is None else [machine.name]
        if self.restore is not None and self.restore.machine is not None:
            names.append(self.restore.machine)
        return names

    @property
    def job_image(self) -> str | None:
        """The image for backup and restore Pods, or None for the operator's image.

        These Pods need the user's image to replay the commands of a custom state machine. A site
        always uses that image, because during a recovery it has no policy that names the machine.
        """
        return self.image if self.machine or self.site else None

    @model_validator(mode="after")
    def _quota_fits_the_volume(self) -> Self:
        refuse(quota_problem(self.quota, self.storage.size, self.log_retention))
        return self

    @model_validator(mode="after")
    def _has_valid_clients(self) -> Self:
        if problem := clients_problem(self.clients):
            refuse(f".clients {problem}")
        has_admin = any(client.admin for client in self.clients)
        if self.documents is not None and self.policy is None and not has_admin:
            refuse(f".documents {NO_ADMIN}")
        refuse(gateway_problem(self.clients, self.gateway))
        return self

    @model_validator(mode="after")
    def _fits_the_sites(self) -> Self:
        if self.site is None:
            if self.policy:
                refuse(sites.NEEDS_SITE)
            return self
        has_own_certificate = self.tls is not None and bool(self.tls.secret_name)
        if self.trust != "Byzantine" or self.replicas >= SLOTS or has_own_certificate:
            refuse(sites.UNFIT)
        if len(self.clients) > SITE_CLIENTS_MAX:
            refuse(f".clients {sites.TOO_MANY_CLIENTS}")
        if self.policy is None:
            return self
        policy = self.policy.encoded()
        refuse(sites.list_size_problem(self.site, policy, self.clients))
        if policy.quota_bytes > self.quota_bytes:
            needed_mib = (policy.quota_bytes + MIB - 1) // MIB
            size = f"{VOLUME_PER_QUOTA * needed_mib}Mi"
            refuse(f".storage.size is too small for the policy: use {size}, plus spec.logRetention")
        return self

    @model_validator(mode="after")
    def _has_no_refused_field(self) -> Self:
        for message in applicability.refusals(self, None):
            refuse(message.removeprefix("spec"))
        return self

    @property
    def restore(self) -> BackupSource | None:
        """The backup to begin from, if any."""
        return None if self.bootstrap is None else self.bootstrap.backup


class StatusCondition(Model):
    """A Kubernetes condition that describes one aspect of the cluster's state."""

    type: ConditionType
    """The condition."""
    status: Literal["True", "False", "Unknown"]
    """Whether the condition is true."""
    reason: Annotated[str, Field(max_length=128)]
    """The reason, as one word."""
    message: Annotated[str, Field(max_length=4096)]
    """The reason in a sentence, and what to do."""
    observed_generation: int
    """The generation of the spec for which this is valid."""
    last_transition_time: Time
    """When the condition last changed."""


class MemberStatus(Model):
    """The status of one member, based on its signed report."""

    name: str
    """The member's name. Names are never reused."""
    role: Role = "follower"
    """The member's current role. The leader orders the writes, and the followers vote on them."""
    endpoint: str = ""
    """Base URL of the member's client API. On Kubernetes, only sites show it."""
    ready: bool
    """Whether the member votes in the current term, and is not proven to have lied."""
    illness: Annotated[str, Field(max_length=300)] | None = None
    """The reason that the member reports for being unhealthy."""
    suspicion: Annotated[str, Field(max_length=64)] | None = None
    """What enough other members report about the member: lied, unheard, silent, mute, old-epoch or
    lagging."""
    clock_skew_seconds: int | None = None
    """How far the member's wall clock is ahead of those of most members (negative: behind). Empty
    if the difference is below 5 s, or if too few clocks agree to tell which are wrong."""
    applied_index: SkipJsonSchema[int | None] = None
    """The last log entry that the member has executed."""
    lag: int | None = 0
    """Number of final log entries that the member lacks, as enough members report."""
    disk: SkipJsonSchema[DiskStatus | None] = None
    """The member's size on disk, and its free space."""
    failing_since: Time | None = None
    """When the member stopped voting or began to lag while the others had a quorum."""
    node: str | None = None
    """The node on which the member runs, or last ran."""
    zone: str | None = None
    """The zone of that node."""
    revision: SkipJsonSchema[str | None] = None
    """The revision of the member's Pod."""


class UpgradeStatus(Model):
    """The settings of the members' Pods."""

    revision: str
    """The revision that the spec asks for."""
    updated: int
    """Number of members that run this revision."""
    stable: StoredTemplate | None = None
    """The last revision that all members ran. A failed update returns to it."""
    failed: str | None = None
    """A revision that was abandoned because a member did not come back with it. Change the resource
    to try again."""


class KeyRotationStatus(Model):
    """The latest change of all members' identity keys that was asked for."""

    asked: Annotated[str, Field(max_length=64)]
    """The first 64 characters of the annotation dwcp.dev/rotate-keys."""
    epoch: int
    """Keys from before this epoch are replaced, one member at a time."""
    pending: Annotated[tuple[str, ...], Field(strict=False)] = ()
    """The members that still have such a key."""

    @property
    def member(self) -> str | None:
        """The member in a value such as demo-1@2026-01-31, or None for all members."""
        name, at, _ = self.asked.partition("@")
        return name if at else None


class MembershipStatus(Model):
    """The members, according to the newest epoch record."""

    epoch: int
    """The number of the current epoch."""
    names: Annotated[tuple[str, ...], Field(strict=False)]
    """Names of the members, in the order of their numbers."""
    joining: Annotated[tuple[str, ...], Field(strict=False)] = ()
    """Names of new members that are being added."""
    keys: KeyRotationStatus | None = None
    """The last requested change of identity keys."""


class ForeignChange(Model):
    """A change that was ordered with the admin key, but not by the operator."""

    epoch: int
    """The epoch that began with the change."""
    what: Annotated[str, Field(max_length=300)]
    """What changed."""


class AdminKeyStatus(Model):
    """The admin key that is in force, according to the newest epoch record."""

    public_key: Annotated[str, Field(pattern=rules.HASH_PATTERN)]
    """The public key: 64 hex digits."""
    epoch: int
    """The first epoch of this key."""
    held: bool = True
    """Whether the operator has the private key."""
    foreign_changes: Annotated[tuple[ForeignChange, ...], Field(strict=False)] = ()
    """The last 8 epochs in which somebody else added or changed a member, a client or this key."""


class ClusterStatus(Model):
    """The observed state of the cluster. A member's report about itself may be false, so epoch,
    term, leader and mode are shown only if more members report them than may be down."""

    observed_generation: int = 0
    """The last generation of the spec that the operator has acted on; -1 before it has."""
    mode: Literal["Datacenter", "Hybrid", "Internet"] | None = None
    """The current mode."""
    mode_reason: str = ""
    """Why this mode is active, such as "Datacenter: 1.1 ms to a quorum, below 4 ms"."""
    summary: str = ""
    """The cluster's health in a few words, such as "Healthy" or "1 member down"."""
    last_seen: Time | None = None
    """When the operator last observed the cluster. It is renewed every 30 s. If it is older than
    90 s, do not trust the status."""
    epoch: int | None = None
    """The current epoch."""
    term: int | None = None
    """The current term. It rises with each new leader, and starts again in each epoch."""
    leader: str | None = None
    """The member that leads now."""
    ready: str = "0/0"
    """Ready members out of all members, such as 4/4."""
    tolerates: str | None = None
    """How many members may be down, and how many may lie. A liar also counts as down."""
    replicas: int = 0
    """Number of members that are running."""
    selector: str = ""
    """Label selector of the members, for the scale subresource."""
    cluster_id: str | None = None
    """The cluster's random id: 32 hex digits."""
    genesis_hash: str | None = None
    """Hash of the genesis record, on which every client's trust is based: 64 hex digits."""
    cluster_version: int | None = None
    """The cluster version. The members raise it once all of them support a higher one."""
    machine: MachineSpec | None = None
    """The state machine that executes new commands."""
    oldest_machine_version: int | None = None
    """The oldest version that the machine's code must keep. Absent unless all members answer."""
    policy: PolicyStatus | None = None
    """The policy of a cluster of sites."""
    sites: Annotated[tuple[SiteStatus, ...], Field(strict=False)] | None = None
    """The sites of the agreed policy, and those that this site wants to add."""
    storage_size: Annotated[str, Field(max_length=32)] | None = None
    """The size that the volumes have reached, such as 2Gi. spec.storage.size cannot be smaller."""
    retained_volumes: Annotated[tuple[str, ...], Field(strict=False)] = ()
    """The claims of former members, at most the newest 64. They cost money and hold a copy of the
    data: delete them when the cluster is healthy."""
    store: StoreStatus | None = None
    """The size of the store, and its quota."""
    upgrade: UpgradeStatus | None = None
    """The state of the last update."""
    membership: MembershipStatus | None = None
    """The members, and those that are being added."""
    admin_key: AdminKeyStatus | None = None
    """The admin key."""
    clients: Annotated[tuple[ClientStatus, ...], Field(strict=False)] = ()
    """The clients and their rights, as the members have certified them. A site shows its own."""
    pending_clients: Annotated[tuple[str, ...], Field(strict=False)] | None = None
    """The clients whose addition, new key, new rights or revocation is not in force yet."""
    gateway: GatewayStatus | None = None
    """The gateways."""
    certificates: Annotated[tuple[CertificateStatus, ...], Field(strict=False)] = ()
    """The certificates of the members and the gateways, unless the epoch records pin them."""
    members: Annotated[tuple[MemberStatus, ...], Field(strict=False)] = ()
    """The members."""
    conditions: Annotated[tuple[StatusCondition, ...], Field(strict=False)] = ()
    """Ready, Available and Degraded, and other conditions while they have something to report."""

    @property
    def ready_replicas(self) -> int:
        """The number of ready members."""
        return sum(member.ready for member in self.members)

    def brief(self) -> dict[str, Any]:
        """The shortened status for Kubernetes, with only what users or the operator need."""
        details = {"applied_index", "disk", "revision"}
        if not self.policy:
            details.add("endpoint")
        tree = self.manifest() | self.model_dump(
            mode="json",
            by_alias=True,
            exclude_none=True,
            exclude_defaults=True,
            include={"members", "membership", "admin_key", "upgrade"},
            exclude={"members": {"__all__": details}},
        )
        tree["conditions"] = list(filter(_is_stored, tree["conditions"]))
        return {name: value for name, value in tree.items() if value != []}


def _is_stored(condition: dict[str, Any]) -> bool:
    if is_notable(condition):
        return True
    # Even if Degraded is False, its reason tells the operator whether members are down on purpose.
    return condition["type"] in ("Degraded", "Progressing") and condition["reason"] != "Settled"


class Metadata(BaseModel):
    """The cluster's name. Other Kubernetes metadata is kept but not read."""

    model_config = ConfigDict(extra="allow", frozen=True, strict=True)

    name: Annotated[str, checked(rules.name_problem)]
    namespace: Label = "default"
    generation: int = 1
    annotations: dict[str, str] = Field(default_factory=dict)


class DWCPCluster(Model):
    """A DWCP cluster: a replicated key-value store for small amounts of critical data."""

    api_version: Literal["dwcp.dev/v1alpha1"]
    kind: Literal["DWCPCluster"]
    metadata: Metadata
    spec: ClusterSpec
    status: ClusterStatus | None = None

    @model_validator(mode="after")
    def _leaves_room_for_names(self) -> Self:
        site = self.spec.site
        if site is not None and len(self.metadata.name + site.name) > sites.NAMES_LENGTH_MAX:
            refuse(sites.NAMES_TOO_LONG)
        return self

    @property
    def member_names(self) -> tuple[str, ...]:
        """The names of the initial members. Empty for a site that joins an existing cluster."""
        name = self.metadata.name
        site = self.spec.site
        count = self.spec.replicas
        if site is not None:
            policy = self.spec.policy.encoded() if self.spec.policy else None
            line = policy.site(site.name) if policy and is_founding(policy) else None
            name = f"{name}-{site.name}"
            count = line.members if line else 0
        return tuple(f"{name}-{number}" for number in range(count))

    @property
    def paused(self) -> bool:
        """True while the operator must only observe. An unclear value counts as paused."""
        return self.metadata.annotations.get(PAUSED_ANNOTATION, "false") not in ("false", "")

    @property
    def rotation(self) -> str | None:
        """The annotation that rotates identity keys when it changes; NAME@VALUE for one member."""
        asked = self.metadata.annotations.get(ROTATE_KEYS_ANNOTATION)
        return None if asked is None else asked[:64]

    @property
    def admin_key_rotation(self) -> str:
        """The annotation that rotates the admin key when it changes; empty if there is none."""
        return self.metadata.annotations.get(ROTATE_ADMIN_KEY_ANNOTATION, "")

    @property
    def removals(self) -> frozenset[str]:
        """Members to remove, such as demo-1,demo-2; names that are not members' are ignored."""
        asked = self.metadata.annotations.get(REMOVE_MEMBERS_ANNOTATION, "")
        return frozenset(name.strip() for name in asked.split(",")) - {""}

    @property
    def template(self) -> PodTemplate:
        """The user's settings for the members' Pods."""
        restart = self.metadata.annotations.get(RESTART_ANNOTATION)
        return PodTemplate(
            image=self.spec.image,
            resources=self.spec.resources,
            pod_template=self.spec.pod_template,
            log_retention=self.spec.log_retention,
            tracing=self.spec.tracing,
            restart=None if restart is None else restart[:253],
            machine=(self.spec.policy or self.spec).machine,
        )
