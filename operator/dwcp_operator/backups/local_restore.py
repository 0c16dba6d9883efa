"""Prepares the directory of a new local cluster that starts from a backup."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import yaml

from dwcp.wire.records import EpochRecord
from dwcp_operator.backups.errors import BackupError
from dwcp_operator.backups.replay import Verified, assemble
from dwcp_operator.plan.parameters import restore_problem
from dwcp_operator.resource.cluster import API_VERSION, KIND, ClusterSpec, DWCPCluster

BACKUP_FILE: Final = "restored.dwcpbackup"
_MIB: Final = 1024 * 1024


def prepare_restore(
    source: str,
    key: bytes | None,
    genesis: bytes,
    at: datetime | None,
    new_dir: Path,
    wanted: DWCPCluster | None,
) -> Verified:
    """Verify a backup, and write it and `manifest.yaml` to `new_dir`, or else change nothing.

    Without `wanted`, the manifest follows the backup. Raises BackupError, OSError.
    """
    new_dir = new_dir.absolute()
    if new_dir.exists() and any(new_dir.iterdir()):
        raise BackupError(f"{new_dir} is not empty: name a new directory with --to")
    new_dir.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=new_dir if new_dir.exists() else new_dir.parent) as scratch:
        draft = Path(scratch) / BACKUP_FILE
        verified = assemble(source, key, genesis, at, draft)
        record = verified.record
        name, namespace, spec = record.cluster, record.namespace, spec_of(record)
        if wanted is not None:  # its annotations are left out: they are orders to another cluster
            name, namespace, spec = wanted.metadata.name, wanted.metadata.namespace, wanted.spec
        if (problem := restore_problem(verified.origin, spec)) is not None:
            raise BackupError(f"{problem}. Name such a manifest with -f")
        new_dir.mkdir(exist_ok=True, mode=0o700)
        backup = draft.replace(new_dir / BACKUP_FILE)
    bootstrap = {"backup": {"file": str(backup), "genesisHash": genesis.hex()}}
    manifest = {
        "apiVersion": API_VERSION,
        "kind": KIND,
        "metadata": {"name": name, "namespace": namespace},
        "spec": spec.manifest() | {"bootstrap": bootstrap},
    }
    (new_dir / "manifest.yaml").write_text(yaml.safe_dump(manifest, sort_keys=False))
    return verified


def spec_of(record: EpochRecord) -> ClusterSpec:
    """A spec with a record's number of members, trust, mode, clients and quota."""
    quota_mib, policy = -(-record.parameters.quota_bytes // _MIB), record.parameters.modes
    fields: dict[str, Any] = {
        "replicas": len(record.members),
        "trust": record.trust,
        # Commands use the key of the first client.
        "clients": sorted((one.name for one in record.clients), key=lambda n: n != "default"),
        "quota": f"{quota_mib}Mi",
        "storage": {"size": f"{max(1024, 4 * quota_mib)}Mi"},
    }
    if record.trust != "Crash" and not policy.detect:
        fields["mode"] = policy.first
    return ClusterSpec.model_validate(fields)
