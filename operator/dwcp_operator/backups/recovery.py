"""Prepares a new local cluster from the volumes of one that has permanently lost its quorum.

Fewer than a quorum cannot decide the next epoch (epochs.md), because the missing members may have
decided otherwise. The old chain of records therefore ends. A new cluster starts from the newest
entry that a volume can prove, or from an earlier one that the user names. Its genesis, signed by
the admin, names the old chain's last record, the last entry, and what may be lost.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import yaml

from dwcp._net.fetch_records import http_session
from dwcp.identity import Ed25519Verifier
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.epochs import CertifiedRecord
from dwcp.wire.quorum import quorum
from dwcp.wire.records import EpochRecord
from dwcp_operator.admin.directory import Warn, load_admin_key, load_genesis, load_records
from dwcp_operator.backups import download
from dwcp_operator.backups.errors import BackupError
from dwcp_operator.backups.volumes import Volumes
from dwcp_operator.resource.cluster import APPLIED_ANNOTATION

LOSS_LENGTH_MAX: Final = 1024
_KEY_FILES: Final = ("admin.key", "client.key", "clients")


class QuorumAliveError(Exception):
    """A quorum of the members still answers, so the cluster needs no recovery."""


@dataclass(frozen=True, slots=True)
class Recovery:
    """A verified draft of a backup that ends at entry `index`. `loss` says what it may lack."""

    data_dir: Path
    new_dir: Path
    genesis: EpochRecord
    draft: Path
    index: int
    loss: str

    def commit(self) -> None:
        """Keep the backup, and write the new cluster's keys and manifest. Raises OSError."""
        backup = self.draft.replace(_backup_beside(self.new_dir))
        self.new_dir.mkdir(exist_ok=True, mode=0o700)
        for name in _KEY_FILES:
            source = self.data_dir / name
            if source.is_dir():
                shutil.copytree(source, self.new_dir / name)
            elif source.exists():
                shutil.copy2(source, self.new_dir / name)
        # An unfinished rotation means that the old admin key may have leaked.
        if (successor := self.data_dir / "admin.next.key").exists():
            shutil.copy2(successor, self.new_dir / "admin.key")
        tree: dict[str, Any] = yaml.safe_load((self.data_dir / "manifest.yaml").read_text())
        # Our annotations are orders to the old cluster, such as to replace a member or a key.
        # Without the last applied file, `dwcp up -f` would revoke the clients that commands added.
        annotations = tree["metadata"].get("annotations", {}).items()
        tree["metadata"]["annotations"] = {
            k: v for k, v in annotations if "dwcp.dev/" not in k or k == APPLIED_ANNOTATION
        }
        tree["spec"]["bootstrap"] = {
            "backup": {
                "file": str(backup),
                "genesisHash": self.genesis.hash().hex(),
                "acceptedLoss": self.loss,
            }
        }
        (self.new_dir / "manifest.yaml").write_text(yaml.safe_dump(tree, sort_keys=False))


@contextmanager
def draft_recovery(
    data_dir: Path, new_dir: Path, lose_above: int | None, entry_s_max: float, warn: Warn
) -> Iterator[Recovery]:
    """Read the members' volumes. Unless the block calls `commit`, the draft is deleted.

    Raises AdminError, BackupError, OSError, QuorumAliveError.
    """
    genesis = load_genesis(data_dir).record
    if (data_dir / "site.key").exists():
        raise BackupError(
            "sites recover together: see docs/how-to/sites.md#recover-from-a-lost-quorum"
        )
    load_admin_key(data_dir)  # the new cluster needs it
    backup = _backup_beside(new_dir)
    if backup.exists() or (new_dir.exists() and any(new_dir.iterdir())):
        raise BackupError(f"{new_dir} or {backup.name} is in use: name a new directory with --to")
    asyncio.run(_check_no_quorum(genesis, load_records(data_dir, warn)))
    volumes = Volumes(data_dir / "members", lose_above, entry_s_max, "--lose-above", warn)
    backup.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=backup.parent) as scratch:
        draft = Path(scratch) / "backup"
        verified = volumes.take(genesis, draft)
        index = verified.origin.index
        loss = (
            f"quorum lost: the volumes of {', '.join(volumes.used)} prove entries up to "
            f"{index}; any later writes are lost"
        )
        if verified.warning:
            loss = f"{loss}; {verified.warning}"[:LOSS_LENGTH_MAX]
        yield Recovery(data_dir, new_dir, genesis, draft, index, loss)


def _backup_beside(new_dir: Path) -> Path:
    """The backup's path. A new cluster's directory may hold only keys and a manifest."""
    return new_dir.absolute().with_name(f"{new_dir.absolute().name}{download.SUFFIX}")


async def _check_no_quorum(genesis: EpochRecord, known: Sequence[CertifiedRecord]) -> None:
    chain = RecordChain(genesis, Ed25519Verifier())
    chain.extend(known)
    async with http_session() as http:
        indexes = await download.applied_indexes(http, chain.current)
    alive, n = sum(index >= 0 for _, index in indexes), len(indexes)
    # A quorum would go on accepting writes beside the new cluster, and the two would diverge.
    if alive >= quorum(n, chain.current.trust):
        raise QuorumAliveError(
            f"{alive} of {n} members answer, which is a quorum: nothing has to be lost. Replace "
            "what is broken, or take a backup with `dwcp backup create`. To recover anyway, stop "
            "the cluster with `dwcp down` first"
        )
