"""The steps that the planner can return: actions, reports of faults, and waits.

cluster/executor.py carries out the actions. Faults and waits appear in the cluster's status.

The *genesis* is the first signed record of the cluster's members and their keys. An *order* asks
the members to change that record, which begins a new *epoch*.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from dwcp_operator.plan.placement import Place


class WaitReason(StrEnum):
    """Why the operator waits. The status shows it as the reason of the condition Progressing."""

    ADOPTED_VOLUME = "WaitingForAdoptedVolume"
    BACK_OFF = "BackingOff"
    IDENTITY = "WaitingForIdentity"
    START = "WaitingForStart"
    READY = "WaitingForReady"
    PAUSED = "Paused"
    ROLLED = "WaitingForRolledMember"
    QUORUM = "WaitingForQuorum"
    WINDOW = "WaitingForMaintenanceWindow"
    GROWTH = "WaitingForVolumeGrowth"
    BACKUP = "WaitingForBackup"
    LEARNERS = "WaitingForLearners"
    SETTLED = "WaitingForSettledEpoch"
    SETTINGS = "ChangingSettings"
    GATEWAYS = "WaitingForGateways"
    SITES = "WaitingForSites"
    TURN = "WaitingForTurn"


class PlanStep:
    """The base of all steps."""

    __slots__ = ()


class PlanAction(PlanStep):
    """A step that changes something."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class MemberAction(PlanAction):
    """An action that concerns one member."""

    member: str


class ReportFault(PlanStep):
    """A fault that only a person can fix."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class EnsureKeys(PlanAction):
    """Create the admin key, the clients' keys and the members' tokens, if they are missing."""


class CreateVolume(MemberAction):
    """Create the member's empty volume. The member generates its own key there."""


class StartMember(MemberAction):
    """Start the member on its volume."""


@dataclass(frozen=True, slots=True)
class CreateGenesis(PlanAction):
    """Create the genesis record from the verified identities. Fails if one exists."""


@dataclass(frozen=True, slots=True)
class ServeBackup(PlanAction):
    """Serve the members the backup from which the cluster is restored."""


@dataclass(frozen=True, slots=True)
class DropBackup(PlanAction):
    """Stop serving the backup, because every member has restored it."""


@dataclass(frozen=True, slots=True)
class AdoptGenesis(MemberAction):
    """Adopt the genesis that this member holds, after checking its signatures."""

    hash: bytes


class DeliverGenesis(MemberAction):
    """Give the member the genesis with all signatures known, and keep the signature it adds."""


@dataclass(frozen=True, slots=True)
class CompleteGenesis(PlanAction):
    """Publish the genesis, which every member has signed."""


class RollMember(MemberAction):
    """Stop the member, so that it is started again as the resource asks.

    A leader hands over first. If the disruption budget refuses this step, it is retried.
    """


@dataclass(frozen=True, slots=True)
class MoveMember(RollMember):
    """Restart the member on a less crowded node, with its volume."""

    place: Place


class StopMember(MemberAction):
    """Stop the member for hibernation, or to protect its data. Its volume stays."""


class InviteMember(MemberAction):
    """Invite a new replica, which then starts to copy the data."""


@dataclass(frozen=True, slots=True)
class AnnounceMembers(PlanAction):
    """Announce the joining replicas, so that members let them copy data. Members don't store it."""

    members: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class OrderMembers(PlanAction):
    """Sign an order with the admin key that sets the members of the next epoch."""

    members: tuple[str, ...]


class ChangeKey(MemberAction):
    """Have the member create a new identity key, and order an epoch that uses it."""


class RemoveMember(MemberAction):
    """Stop a former member, or a joining one that is no longer wanted."""


@dataclass(frozen=True, slots=True)
class GrowVolume(MemberAction):
    """Request this size for the volume. Volumes never shrink."""

    size_bytes: int


@dataclass(frozen=True, slots=True)
class ReportRollFailed(ReportFault):
    """A member did not come back with this revision, so the rolling restart stops."""

    member: str
    revision: str


@dataclass(frozen=True, slots=True)
class ReportLostVolume(ReportFault):
    """A member's volume is gone, and its key with it."""

    member: str


@dataclass(frozen=True, slots=True)
class ReportForeignVolume(ReportFault):
    """The member's volume holds another key or another cluster's genesis."""

    member: str


@dataclass(frozen=True, slots=True)
class ReportForeignGenesis(ReportFault):
    """Members hold different genesis records, so none can be adopted."""

    members: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ReportStopped(ReportFault):
    """The member stopped with an exit code that says not to start it again."""

    member: str
    exit_code: int


@dataclass(frozen=True, slots=True)
class WaitFor(PlanStep):
    """Wait for these members and check again."""

    reason: WaitReason
    members: tuple[str, ...]


ABOUT_GENESIS = (CreateGenesis, AdoptGenesis, DeliverGenesis, CompleteGenesis)
"""Steps towards a genesis that all members have signed, and that clients can read."""
ABOUT_MEMBERS = (InviteMember, AnnounceMembers, OrderMembers, RemoveMember)
"""Steps that change the members."""
ORDERS = (AnnounceMembers, OrderMembers)
"""Steps that name the next members."""
