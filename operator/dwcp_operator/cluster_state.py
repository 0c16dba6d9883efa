"""The values that a platform returns to the reconcile loop."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from dwcp.identity import Ed25519Signer
from dwcp.wire.records import Origin
from dwcp_operator.plan.observation import Node, Source
from dwcp_operator.resource.access import GatewayStatus
from dwcp_operator.resource.cluster import ClusterStatus, DWCPCluster
from dwcp_operator.status.concerns import Concern
from dwcp_runtime.expiry import Validity


@dataclass(frozen=True, slots=True)
class StoredGenesis:
    """The genesis as stored at `place`, and the copy for clients once it is published."""

    place: str
    record: bytes
    epochs: bytes | None = None
    published: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterState:
    """What a platform stores about one cluster, except for its keys."""

    cluster: DWCPCluster
    cluster_id: str
    """32 hex digits that never change."""
    status: ClusterStatus | None
    """The status that was written last."""
    genesis: StoredGenesis | None
    joining: tuple[str, ...]
    """Replicas that will become members."""
    orphans: tuple[str, ...]
    """Replicas that run and are neither members nor joining."""
    retained: Mapping[str, str] = field(default_factory=dict)
    """The volumes of replicas that are neither members nor joining, by the replica's name."""
    is_adopted: bool = False
    """Whether an earlier resource has created the cluster."""
    is_recovered: bool = False
    """Whether the volumes of an earlier cluster supply the first state."""
    concerns: tuple[Concern, ...] = ()
    """Problems that only the platform can see."""
    storage_size: str | None = None
    """The largest size that was requested for a volume."""
    gateway: GatewayStatus | None = None
    certificates: Mapping[tuple[str, str], Validity] = field(default_factory=dict)
    """The certificates in use, by the name of their Secret and file."""
    refusals: tuple[str, ...] = ()
    """Why the platform refuses the resource's image or templates."""
    nodes: tuple[Node, ...] = ()
    """The nodes that may have room for a new member."""


@dataclass(frozen=True, slots=True)
class MemberContact:
    """How to reach a replica, and how to recognize it before an epoch record names its key."""

    peer_address: str
    client_url: str
    """The two addresses for epoch records. They never change."""
    current_url: str | None
    """Where its client API can be reached right now."""
    token: bytes | None
    """Its one-time token, until that is deleted."""


@dataclass(frozen=True, slots=True)
class AdminKeys:
    """The stored admin key, and its successor during a rotation.

    `requested` is the value of the annotation that asked for the newest of them.
    """

    key: Ed25519Signer
    successor: Ed25519Signer | None
    requested: str

    def find(self, public_key: bytes) -> Ed25519Signer | None:
        """The one with this public key."""
        held = (self.key, self.successor)
        return next((one for one in held if one and one.public_key == public_key), None)


@dataclass(frozen=True, slots=True)
class ClientKey:
    """A client's private key, and the annotations that asked for this key."""

    signer: Ed25519Signer
    requested: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class ServedBackup:
    """The backup that the cluster starts from: its server's state, its origin, and any problem."""

    state: Source = Source.ABSENT
    origin: Origin | None = None
    problem: str = ""
