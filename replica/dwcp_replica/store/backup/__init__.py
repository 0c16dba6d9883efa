"""Writes, verifies and restores backups: the replicated state, and the documents beside it."""

from __future__ import annotations

from dwcp_replica.store.backup.errors import BackupFaultError
from dwcp_replica.store.backup.state import (
    Importer,
    ViewLostError,
    batch_of,
    full_parts,
    incremental_parts,
)

__all__ = [
    "BackupFaultError",
    "Importer",
    "ViewLostError",
    "batch_of",
    "full_parts",
    "incremental_parts",
]
