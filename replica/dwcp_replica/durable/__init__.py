"""Everything that a member stores on disk: its keys, its write-ahead log and its state."""

from dwcp_replica.durable.datadir import DataDirectory
from dwcp_replica.durable.faults import (
    DataFault,
    DirectoryLocked,
    DiskFailure,
    DiskFull,
    ForeignDirectory,
    GenesisConflict,
    LocalFault,
    LogDamaged,
    LostIdentity,
    MissingDirectory,
    RemovedMember,
)
from dwcp_replica.durable.recovery import Damage
from dwcp_replica.durable.segment import DamageKind
from dwcp_replica.durable.wal import Wal, wal_binding

__all__ = [
    "Damage",
    "DamageKind",
    "DataDirectory",
    "DataFault",
    "DirectoryLocked",
    "DiskFailure",
    "DiskFull",
    "ForeignDirectory",
    "GenesisConflict",
    "LocalFault",
    "LogDamaged",
    "LostIdentity",
    "MissingDirectory",
    "RemovedMember",
    "Wal",
    "wal_binding",
]
