"""Finds the cluster version of a backup's data.

A restored cluster must not start with a lower version, or older rules would apply to newer data.
The `Origin` of its genesis has a frozen format without the version, so we look in the backup.
"""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path

from dwcp_protocol.cluster.backup import BackupDamagedError, BackupEpochs, BackupHead, parts_of
from dwcp_protocol.messages.records import Origin
from dwcp_runtime.files.atomic import pieces_of


@lru_cache(maxsize=1)  # a supervisor asks in every round, until the cluster has its genesis
def cluster_version_of(backup: Path, origin: Origin) -> int:
    """The version of the epoch record that `origin` names. Raises BackupDamagedError, OSError."""
    for part in parts_of(pieces_of(backup)):
        if not isinstance(part, BackupHead | BackupEpochs):
            continue
        records = [certified.record for certified in part.records.unpacked()]
        if isinstance(part, BackupHead):
            records.append(part.genesis.record)
        for record in records:
            if record.hash() == origin.record:
                return record.version
    raise BackupDamagedError(f"it lacks the record of epoch {origin.epoch}")
