"""The reasons of events, which appear as Kubernetes Events or as lines on a terminal."""

from __future__ import annotations

from enum import StrEnum
from typing import Literal

EventKind = Literal["Normal", "Warning"]


class EventReason(StrEnum):
    """Every reason that an event may have."""

    KEYS_CREATED = "KeysCreated"
    VOLUME_CREATED = "VolumeCreated"
    MEMBER_STARTED = "MemberStarted"
    MEMBER_READY = "MemberReady"
    MEMBER_NOT_READY = "MemberNotReady"
    MEMBER_RESTARTED = "MemberRestarted"
    MEMBER_ROLLED = "MemberRolled"
    MEMBER_STOPPED = "MemberStopped"
    VOLUME_GROWN = "VolumeGrown"
    ROLLED_BACK = "RolledBack"
    PAUSED = "Paused"
    HIBERNATED = "Hibernated"
    MONITORING_ABSENT = "MonitoringAbsent"
    CERT_MANAGER_ABSENT = "CertManagerAbsent"
    GENESIS_CREATED = "GenesisCreated"
    ACCESS_CHANGED = "AccessChanged"
    CLIENTS_ORDERED = "ClientsOrdered"
    GATEWAY_MADE = "GatewayMade"
    GATEWAY_REMOVED = "GatewayRemoved"
    CERTIFICATE_MADE = "CertificateMade"
    CERTIFICATE_EXPIRING = "CertificateExpiring"
    CERTIFICATE_INVALID = "CertificateInvalid"
    MEMBER_INVITED = "MemberInvited"
    MEMBERS_ORDERED = "MembersOrdered"
    MEMBER_REMOVED = "MemberRemoved"
    KEY_CHANGED = "KeyChanged"
    ADMIN_KEY_CHANGED = "AdminKeyChanged"
    ADMIN_KEY_LOST = "AdminKeyLost"
    ADMIN_KEY_MISUSED = "AdminKeyMisused"
    READ_ONLY_DATA = "ReadOnlyData"
    SECRET_MISSING = "SecretMissing"  # noqa: S105 - a reason
    SECRET_RESTORED = "SecretRestored"  # noqa: S105 - a reason
    AUTHORITY_REPLACED = "AuthorityReplaced"
    GATEWAYS_NOT_READY = "GatewaysNotReady"
    RESTORED = "Restored"
    RETAINED_VOLUMES = "RetainedVolumes"
    VOLUMES_ADOPTED = "VolumesAdopted"
    GENESIS_ADOPTED = "GenesisAdopted"
    GENESIS_PUBLISHED = "GenesisPublished"
    LEADER_CHANGED = "LeaderChanged"
    EPOCH_REFRESHED = "EpochRefreshed"
    MODE_DECIDED = "ModeDecided"
    MODE_SWITCHED = "ModeSwitched"
    MEMBER_SUSPECTED = "MemberSuspected"
    AVAILABLE = "Available"
    UNAVAILABLE = "Unavailable"
    DEGRADED = "Degraded"
    RECOVERED = "Recovered"
    QUORUM_AT_RISK = "QuorumAtRisk"
    QUORUM_SAFE = "QuorumSafe"
    BYZANTINE_FAULT = "ByzantineFault"
    STORE_FULL = "StoreFull"
    STORE_HAS_SPACE = "StoreHasSpace"
    ACTION_FAILED = "ActionFailed"
    SPEC_REFUSED = "SpecRefused"
    RESOURCE_UNREADABLE = "ResourceUnreadable"
