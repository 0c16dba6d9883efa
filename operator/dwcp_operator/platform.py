"""What the reconcile loop needs from the place where a cluster runs.

`kube` offers this with Pods, volumes and Secrets, `local` with processes and files. `read` takes a
snapshot of everything, and later queries are answered from it. Actions may raise ActionError: the
loop reports it and tries again in the next round.
"""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Literal, Protocol

from dwcp.identity import Ed25519Signer
from dwcp.wire.records import Origin
from dwcp_operator.plan.observation import MemberObserved, Source
from dwcp_operator.resource.cluster import ClusterStatus, DWCPCluster
from dwcp_operator.resource.pods import PodTemplate
from dwcp_operator.status.conditions import Situation
from dwcp_operator.status.event_reasons import EventReason


class ActionError(Exception):
    """An action failed or cannot be done yet; the message says why."""


class StoreError(ActionError):
    """Keys or the genesis are missing, damaged or of another cluster: a user must restore them."""


class UnreadableError(Exception):
    """The resource holds something that this version cannot read."""


@dataclass(frozen=True, slots=True)
class ClientKey:
    """A client's private key, and the annotations that asked for this key."""

    signer: Ed25519Signer
    requested: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class StoredGenesis:
    """The genesis as it is stored at `place`, and as clients read it once it is published."""

    place: str
    record: bytes
    epochs: bytes | None = None
    published: bytes | None = None


@dataclass(frozen=True, slots=True)
class BackupSource:
    """The backup that the cluster starts from: its server's state, its origin, and any problem."""

    state: Source = Source.ABSENT
    origin: Origin | None = None
    problem: str = ""


class Platform(Protocol):
    """One cluster on its platform."""

    @property
    def cluster(self) -> DWCPCluster:
        """The resource."""

    @property
    def cluster_id(self) -> str:
        """A random id, given once: 32 hex digits."""

    @property
    def status(self) -> ClusterStatus | None:
        """The status that was written last."""

    @property
    def joining(self) -> tuple[str, ...]:
        """Replicas that will become members."""

    async def read(self) -> bool:
        """Read everything; False when the resource is gone. Raises UnreadableError."""

    async def write_status(self, status: ClusterStatus) -> bool:
        """Store the status; False when the resource has changed since it was read."""

    def complete(self, status: ClusterStatus) -> ClusterStatus:
        """Add platform-specific fields to the status."""

    async def tell(
        self, reason: EventReason, note: str, *, kind: Literal["Normal", "Warning"] = "Normal"
    ) -> None:
        """Report an event to the user."""

    async def tell_unusable(self, reason: EventReason, problem: str) -> None:
        """Report why nothing can be done for this resource."""

    def upkeep(self, seen: Situation) -> Iterator[tuple[str, Awaitable[None]]]:
        """Actions that reconcile the platform's supporting objects, by name."""

    # --- members ---------------------------------------------------------------------------------

    def set_members(self, members: tuple[str, ...] | None, joining: tuple[str, ...]) -> None:
        """Set the members of the newest epoch record (None if there is none), and those joining."""

    def member(self, name: str) -> MemberObserved:
        """The member's volume and process."""

    def strangers(self) -> tuple[str, ...]:
        """Replicas that run and are neither members nor joining."""

    def url(self, name: str) -> str | None:
        """Where the member's client API can be reached now."""

    def addresses(self, name: str) -> tuple[str, str]:
        """The member's peer address and client URL, as epoch records name them."""

    def genesis_on_volume(self, name: str) -> bytes | None:
        """The genesis on the member's volume, where the platform can read volumes."""

    async def create_volume(self, name: str) -> None:
        """Create an empty volume."""

    async def grow_volume(self, name: str) -> None:
        """Ask for the volume size in the resource."""

    async def start_member(self, name: str, template: PodTemplate, *, published: bool) -> None:
        """Start the member; it needs its one-time token unless it knows the published genesis."""

    async def restart_member(self, name: str, template: PodTemplate) -> bool:
        """Stop the member so that it starts again from `template`; False if it was stopping."""

    async def stop_member(self, name: str) -> bool:
        """Stop the member and keep its volume; False if there was nothing to stop."""

    # --- keys and genesis ------------------------------------------------------------------------

    def admin_key(self) -> Ed25519Signer:
        """The admin's key."""

    def client_keys(self) -> Mapping[str, ClientKey]:
        """The keys of the clients that the resource names, as far as they exist."""

    def token(self, name: str) -> bytes | None:
        """The member's one-time token, while it is kept."""

    def has_keys(self, *, tokens: bool) -> bool:
        """Whether the admin's key and all client keys exist, and with `tokens` every token."""

    async def create_keys(self) -> None:
        """Create the missing keys and tokens."""

    async def replace_client_key(self, client: str) -> None:
        """Create a client's key, in place of the one it has."""

    async def remove_client(self, client: str) -> None:
        """Remove the keys and files of a client that was revoked."""

    def authority(self) -> bytes | None:
        """The authority (PEM) of the members' certificates; None if the records pin them."""

    def genesis(self) -> StoredGenesis | None:
        """The genesis that is stored."""

    async def store_genesis(self, record: bytes, epochs: bytes | None) -> None:
        """Store the genesis, once: ActionError if there is one."""

    async def publish(self, files: Mapping[str, bytes], clients: Collection[str]) -> bool:
        """Give these clients their key and `files`. Returns True if anything changed."""

    # --- starting from a backup ------------------------------------------------------------------

    async def backup_source(self, *, begun: bool) -> BackupSource:
        """The backup that the members start from."""

    async def serve_backup(self) -> None:
        """Serve the backup to the members."""

    async def drop_backup(self) -> None:
        """Stop serving the backup."""
