"""Recovers a local cluster that has permanently lost its quorum, using its members' volumes.

Without a quorum, the surviving members cannot safely replace the missing members. The missing
members may have made decisions that the survivors never saw (epochs.md). So we abandon the old
cluster, and prepare a new cluster. Its data ends at the newest log entry that we can verify on any
volume. The user can also choose an earlier entry.

A cluster's configurations form a chain of signed *records*. The first record is the *genesis*. The
new cluster's genesis says where the data came from, and what may have been lost.

If several organizations (*sites*) share the cluster, all must start from the same backup. Each site
first compares that backup with its own volumes.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterable
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from dwcp.identity import Ed25519Signer, KeyFileError
from dwcp.net.http import http_session
from dwcp.net.member_client import ask_statuses, clients_of, follow_chain
from dwcp.net.tls import pinned
from dwcp.trusted_history import TrustedHistory
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.quorum import quorum
from dwcp_operator.admin.directory import load_admin_key, load_chain
from dwcp_operator.backups.errors import BackupError
from dwcp_operator.backups.local_restore import claim, commit
from dwcp_operator.backups.replay import Verified
from dwcp_operator.backups.sources import Sources
from dwcp_operator.backups.volumes import Volumes
from dwcp_operator.cluster.genesis import is_revoked
from dwcp_operator.resource.cluster import APPLIED_ANNOTATION
from dwcp_operator.resource.sites import HOW_TO
from dwcp_runtime.files import make_directory
from dwcp_runtime.gitignore import ignore_data_directory


class QuorumAliveError(Exception):
    """A quorum of the members still answers, so the cluster needs no recovery."""


def prepare_recovery(
    data_dir: Path,
    new_dir: Path,
    volumes: Volumes,
    shared: Path | None,
    client_keys: Iterable[Path],
    *,
    machines: Iterable[str] = (),
    accepts_unproven: bool = False,
) -> tuple[Verified, Path]:
    """Write a backup and the old signing keys to `new_dir`.

    Returns the backup, and the path of the new cluster's manifest.

    `shared` is the backup that the sites have chosen. `volumes.until` is an optional log index. By
    setting it, the user accepts the loss of all later entries. `client_keys` are the key files to
    keep, relative to `data_dir`.

    Raises AdminError, BackupError, OSError, QuorumAliveError.
    """
    chain = load_chain(data_dir, volumes.warn)
    has_sites = chain.current.has_sites
    if has_sites and shared is None:
        raise BackupError(
            "all sites must recover from the same backup: name it with --backup. See "
            f"{HOW_TO}#recover-from-a-lost-quorum"
        )
    if shared is not None and not has_sites:
        raise BackupError(
            "--backup is only for clusters with sites: omit it, or use `dwcp backup restore`"
        )
    load_admin_key(data_dir, chain.current)  # fail early if this key is missing
    asyncio.run(_check_no_quorum(chain))
    # With sites, the manifest is only a draft, so write it outside the new directory. The user must
    # still add spec.policy, the agreement between the sites.
    manifest = (
        Path(f"{new_dir.absolute()}.recovered.yaml") if has_sites else new_dir / "manifest.yaml"
    )
    trusted = TrustedHistory.of(chain).with_machines(machines)
    with claim(new_dir) as draft:
        if shared is None:
            verified = volumes.take(chain.genesis, trusted, draft)
            verified.check_consent(volumes.warn, accepts_unproven=accepts_unproven)
        else:
            sources = Sources(trusted, volumes.warn, accepts_unproven=accepts_unproven)
            verified = sources.assemble([str(shared)], draft)
        index = verified.origin.index
        problem = verified.loss
        if shared is not None and volumes.until is None:
            problem = _compare(verified, volumes, chain, trusted, draft.with_name("own"))
        if problem and volumes.until != index:
            again = f"To accept the loss, run it again with --lose-above {index}"
            raise BackupError(f"{problem}. Nothing was changed. {again}")
        ignore_data_directory(new_dir)
        _copy_client_keys(data_dir, new_dir, client_keys, chain)
        _copy_owner_key(data_dir, new_dir, "site.key" if has_sites else "admin.key")
        commit(
            draft,
            verified,
            trusted,
            _manifest(data_dir, has_sites=has_sites),
            manifest,
            verified.accepted_loss,
        )
    return verified, manifest


def _compare(
    shared: Verified, volumes: Volumes, chain: RecordChain, trusted: TrustedHistory, file: Path
) -> str:
    """Describe the data that this site would lose with the shared backup. Empty if there is none.

    If the comparison fails, return the error message.
    """
    try:
        shared.check_contains(volumes.take(chain.genesis, trusted, file), chain)
    except BackupError as error:
        return str(error)
    return ""


def _copy_client_keys(
    data_dir: Path, new_dir: Path, key_files: Iterable[Path], chain: RecordChain
) -> None:
    """Copy the clients' keys. Skip revoked keys, or they would work again in the new cluster."""
    for key_file in key_files:
        try:
            key = Ed25519Signer.load(data_dir / key_file).public_key
        except KeyFileError:
            continue  # the new cluster creates the keys that are missing
        if not is_revoked(chain, key):
            make_directory((new_dir / key_file).parent, 0o700)
            shutil.copy2(data_dir / key_file, new_dir / key_file)


def _copy_owner_key(data_dir: Path, new_dir: Path, owner_key: str) -> None:
    if (source := data_dir / owner_key).exists():
        shutil.copy2(source, new_dir / owner_key)
    # If a key rotation was unfinished, use the new admin key. The old key may have leaked.
    if (successor := data_dir / "admin.next.key").exists() and owner_key == "admin.key":
        shutil.copy2(successor, new_dir / owner_key)


def _manifest(data_dir: Path, *, has_sites: bool) -> dict[str, Any]:
    tree: dict[str, Any] = yaml.safe_load((data_dir / "manifest.yaml").read_text())
    # Most of DWCP's annotations are requests to the old cluster, for example to replace a member,
    # so drop them. Keep only APPLIED_ANNOTATION, which stores the last applied manifest.
    # `dwcp up -f` needs that manifest to recognize the clients that were added from the command
    # line, and would otherwise revoke those clients.
    annotations = tree["metadata"].get("annotations", {}).items()
    tree["metadata"]["annotations"] = {
        k: v for k, v in annotations if "dwcp.dev/" not in k or k == APPLIED_ANNOTATION
    }
    tree["spec"].pop("policy", None)
    if has_sites:  # the user will apply a new manifest, so the last applied one is obsolete
        tree["metadata"]["annotations"].pop(APPLIED_ANNOTATION, None)
    else:  # cancel any unfinished conversion to several sites
        tree["spec"].pop("site", None)
    return tree


async def _check_no_quorum(chain: RecordChain) -> None:
    chain = deepcopy(chain)  # we fetch newer records, which must not change the caller's chain
    async with http_session() as http:
        await follow_chain(chain, partial(clients_of, http, trust=pinned))
        statuses, _ = await ask_statuses(chain, clients_of(http, chain.current.members, pinned))
    alive = len(statuses)
    n = len(chain.current.members)
    if any(status.divergence is not None for status in statuses.values()):
        raise QuorumAliveError(
            "the members are still running: stop the cluster with `dwcp down` first"
        )
    # With a quorum, the old cluster could keep accepting writes, and the two clusters would
    # diverge.
    if alive >= quorum(n, chain.current.trust):
        raise QuorumAliveError(
            f"{alive} of {n} members answer, which is a quorum: no recovery is needed. Replace "
            "what is broken, or take a backup with `dwcp backup create`. To recover anyway, stop "
            "the cluster with `dwcp down` first"
        )
