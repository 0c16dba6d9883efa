"""Prepares a new local cluster from the volumes of one that has permanently lost its quorum.

Fewer than a quorum cannot decide the next epoch (epochs.md), because the missing members may have
decided otherwise. The old chain of records therefore ends. A new cluster starts from the newest
entry that a volume can prove, or from an earlier one that the user names. Its genesis, signed by
the admin, names the old chain's last record, the last entry, and what may be lost.

Sites must all start from the same backup. Each compares it with its own volumes first.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import yaml

from dwcp._net.http import http_session
from dwcp._net.member_client import ask_statuses, clients_of, follow_chain
from dwcp._net.tls import pinned
from dwcp.identity import Ed25519Verifier
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.quorum import quorum
from dwcp.wire.records import EpochRecord, Origin
from dwcp_operator.admin.directory import Warn, load_admin_key, load_genesis, load_records
from dwcp_operator.backups import download
from dwcp_operator.backups.encryption import decrypt
from dwcp_operator.backups.errors import BackupError
from dwcp_operator.backups.replay import Replay, Verified
from dwcp_operator.backups.volumes import Volumes
from dwcp_operator.resource.cluster import APPLIED_ANNOTATION
from dwcp_operator.resource.sites import HOW_TO
from dwcp_replica.node.restore_backup import pieces_of
from dwcp_runtime.files import PUBLIC, replace_file

LOSS_LENGTH_MAX: Final = 1024
_KEY_FILES: Final = ("client.key", "clients")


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
    has_sites: bool

    @property
    def manifest(self) -> Path:
        """The new manifest. A site adds the policy to it, so it must not be the stored one."""
        beside = _backup_beside(self.new_dir).with_suffix(".recovered.yaml")
        return beside if self.has_sites else self.new_dir / "manifest.yaml"

    def commit(self) -> None:
        """Keep the backup, and write the new cluster's keys and manifest. Raises OSError."""
        backup = self.draft.replace(_backup_beside(self.new_dir))
        self.new_dir.mkdir(exist_ok=True, mode=0o700)
        for name in (*_KEY_FILES, "site.key" if self.has_sites else "admin.key"):
            source = self.data_dir / name
            if source.is_dir():
                shutil.copytree(source, self.new_dir / name)
            elif source.exists():
                shutil.copy2(source, self.new_dir / name)
        # An unfinished rotation means that the old admin key may have leaked.
        if (successor := self.data_dir / "admin.next.key").exists() and not self.has_sites:
            shutil.copy2(successor, self.new_dir / "admin.key")
        tree: dict[str, Any] = yaml.safe_load((self.data_dir / "manifest.yaml").read_text())
        # Our annotations are orders to the old cluster, such as to replace a member or a key.
        # Without the last applied file, `dwcp up -f` would revoke the clients that commands added.
        annotations = tree["metadata"].get("annotations", {}).items()
        tree["metadata"]["annotations"] = {
            k: v for k, v in annotations if "dwcp.dev/" not in k or k == APPLIED_ANNOTATION
        }
        tree["spec"].pop("policy", None)
        if self.has_sites:  # this file replaces the one that the user has applied
            tree["metadata"]["annotations"].pop(APPLIED_ANNOTATION, None)
        else:  # a cluster that has begun to grow starts again with one operator
            tree["spec"].pop("site", None)
        tree["spec"]["bootstrap"] = {
            "backup": {
                "file": str(backup),
                "genesisHash": self.genesis.hash().hex(),
                "acceptedLoss": self.loss,
            }
        }
        replace_file(self.manifest, yaml.safe_dump(tree, sort_keys=False).encode(), mode=PUBLIC)


@contextmanager
def draft_recovery(
    data_dir: Path,
    new_dir: Path,
    shared: Path | None,
    lose_above: int | None,
    entry_s_max: float,
    warn: Warn,
) -> Iterator[Recovery]:
    """Read the members' volumes. Unless the block calls `commit`, the draft is deleted.

    `shared` is the backup that the sites have chosen.

    Raises AdminError, BackupError, OSError, QuorumAliveError.
    """
    genesis = load_genesis(data_dir).record
    chain = RecordChain(genesis, Ed25519Verifier())
    chain.extend(load_records(data_dir, warn))
    has_sites = chain.current.has_sites
    if has_sites and shared is None:
        raise BackupError(
            "all sites must recover from the same backup: name it with --backup. See "
            f"{HOW_TO}#recover-from-a-lost-quorum"
        )
    if shared is not None and not has_sites:
        raise BackupError("--backup is only for sites: leave it out, or use `dwcp backup restore`")
    load_admin_key(data_dir, chain.current)  # the new cluster needs it
    backup = _backup_beside(new_dir)
    if backup.exists() or (new_dir.exists() and any(new_dir.iterdir())):
        raise BackupError(f"{new_dir} or {backup.name} is in use: name a new directory with --to")
    asyncio.run(_check_no_quorum(chain))
    volumes = Volumes(data_dir / "members", lose_above, entry_s_max, "--lose-above", warn)
    backup.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=backup.parent) as scratch:
        draft = Path(scratch) / "backup"
        if shared is None:
            verified = volumes.take(genesis, draft)
            proof = f"the volumes of {', '.join(volumes.used)} prove"
        else:
            verified = _take_shared(shared, volumes, chain, draft)
            proof = "the backup proves"  # the text must be the same at all sites
        index = verified.origin.index
        loss = f"quorum lost: {proof} entries up to {index}; any later writes are lost"
        if verified.warning:
            loss = f"{loss}; {verified.warning}"[:LOSS_LENGTH_MAX]
        yield Recovery(data_dir, new_dir, genesis, draft, index, loss, has_sites)


def shared_backup_problem(shared: Origin, own: Origin) -> str | None:
    """What a site would lose by starting from `shared`, if its own volumes prove `own`."""
    if shared.index < own.index:
        return f"the backup ends at entry {shared.index}, but this site can prove entry {own.index}"
    if shared.index == own.index and shared.entry != own.entry:
        return f"the backup has another entry {own.index} than this site"
    return None


def _take_shared(shared: Path, volumes: Volumes, chain: RecordChain, draft: Path) -> Verified:
    """Verify the sites' backup, and copy it to `draft`. `volumes.until` accepts any loss."""
    draft.touch(0o600)
    shutil.copyfile(shared, draft)
    replay = Replay(chain.genesis.hash())
    replay.take_stored(str(shared), decrypt(pieces_of(draft), None))
    verified = replay.finish()
    index = verified.origin.index
    if volumes.until == index:
        return verified
    accept = f"To use this backup anyway, run the command again with --lose-above {index}"
    if volumes.until is not None:
        raise BackupError(f"the backup ends at entry {index}, not {volumes.until}. {accept}")
    try:
        own = volumes.take(chain.genesis, draft.with_name("own"))
    except BackupError as error:
        raise BackupError(f"the backup cannot be compared: {error}. {accept}") from None
    problem = shared_backup_problem(verified.origin, own.origin)
    # The keys of former members, such as a founder's, can sign a longer log of another history.
    last = next(one for one in chain.records if one.configuration == chain.current.configuration)
    if index > own.origin.index and not replay.importer.is_proven_since(last, replay.end):
        problem = f"the backup does not continue epoch {last.epoch}, as this site knows it"
    if problem is not None:
        raise BackupError(f"{problem}: give this site's backup to the others instead. {accept}")
    return verified


def _backup_beside(new_dir: Path) -> Path:
    """The backup's path. A new cluster's directory may hold only keys and a manifest."""
    return new_dir.absolute().with_name(f"{new_dir.absolute().name}{download.SUFFIX}")


async def _check_no_quorum(chain: RecordChain) -> None:
    chain = deepcopy(chain)  # members may have new keys, but only the volumes are recovered
    async with http_session() as http:
        await follow_chain(chain, partial(clients_of, http, trust=pinned))
        statuses, _ = await ask_statuses(chain, clients_of(http, chain.current.members, pinned))
    alive, n = len(statuses), len(chain.current.members)
    # A quorum would go on accepting writes beside the new cluster, and the two would diverge.
    if alive >= quorum(n, chain.current.trust):
        raise QuorumAliveError(
            f"{alive} of {n} members answer, which is a quorum: nothing has to be lost. Replace "
            "what is broken, or take a backup with `dwcp backup create`. To recover anyway, stop "
            "the cluster with `dwcp down` first"
        )
