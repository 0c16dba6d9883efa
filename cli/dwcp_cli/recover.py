"""`dwcp recover`: create a new cluster from the survivors of a permanently lost quorum.

Fewer than a quorum cannot decide the next epoch (epochs.md), because the missing members may have
decided otherwise. The old chain of records therefore ends. A new cluster starts from the newest
backup that a survivor can prove. Its genesis, signed by the admin, names the old chain's last
record, the last entry, and what may be lost.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import aiohttp
import click
import yaml

from dwcp.ask import as_answered
from dwcp.epochs import RecordChain
from dwcp.identity import Ed25519Signer
from dwcp.wire.epochs import CertifiedRecord
from dwcp.wire.quorum import quorum
from dwcp.wire.records import EpochRecord, Member
from dwcp_cli import fetch_backup
from dwcp_cli.admin import admin_key, follow, genesis_of, known_of
from dwcp_cli.exit_codes import EXIT_NO_ANSWER, EXIT_REFUSED, fail
from dwcp_cli.interrupt import uninterrupted
from dwcp_cli.options import data_option
from dwcp_cli.output import RESULT, show
from dwcp_cli.progress import progress

_KEYS: Final = ("admin.key", "client.key", "clients")
_directory = click.Path(path_type=Path, file_okay=False)


@dataclass(frozen=True, slots=True)
class Survivors:
    """The surviving members, and the newest of their backups."""

    members: tuple[str, ...]
    gone: tuple[str, ...]
    best: fetch_backup.VerifiedBackup

    def loss(self) -> str:
        """What may be lost, in one sentence."""
        return (
            f"quorum lost: of {', '.join(self.gone)} nothing is known, and "
            f"{', '.join(self.members)} can prove entries up to {self.best.origin.index}; "
            "whatever was acknowledged above it is lost"
        )


@click.command()
@data_option(help="The cluster that lost its quorum.")
@click.option(
    "--to",
    "new_dir",
    type=_directory,
    required=True,
    metavar="DIR",
    help="A new directory, for the recovered cluster.",
)
@click.option(
    "--lose-above",
    type=click.IntRange(min=0),
    metavar="INDEX",
    help="Accept that entries after this index may be lost.",
)
@RESULT
def recover(data_dir: Path, new_dir: Path, lose_above: int | None) -> None:
    """Recover a cluster that has permanently lost its quorum, from the surviving members.

    Without --lose-above it only says what would be lost. It prepares the new directory, with the
    same keys; `dwcp up` starts it. Members that are lost must never come back.
    """
    genesis, admin = genesis_of(data_dir), admin_key(data_dir)
    if new_dir.exists() and any(new_dir.iterdir()):
        fail(EXIT_REFUSED, f"{new_dir} is not empty: name a new directory with --to")
    new_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        with progress("copying from the survivors"):
            left = asyncio.run(_survivors(genesis, known_of(data_dir), admin, new_dir))
    except fetch_backup.NotTakenError as error:
        new_dir.rmdir()
        fail(EXIT_NO_ANSWER, error)
    except KeyboardInterrupt:
        shutil.rmtree(new_dir)  # it was empty, and the next attempt needs it empty again
        raise
    index = left.best.origin.index
    if lose_above != index:
        left.best.path.unlink()
        new_dir.rmdir()
        fail(
            EXIT_REFUSED,
            f"{left.loss()}. Nothing was changed. To accept that, run it again with "
            f"--lose-above {index}",
        )
    with uninterrupted():
        _prepare(data_dir, new_dir, left)
    show(
        {"index": index, "directory": str(new_dir), "loss": left.loss()},
        f"recovered up to entry {index}: start it with `dwcp up --data {new_dir} "
        f"-f {new_dir / 'manifest.yaml'}`",
    )


async def _survivors(
    genesis: EpochRecord, known: Sequence[CertifiedRecord], admin: Ed25519Signer, directory: Path
) -> Survivors:
    """Take a backup from every member that answers, and keep the newest.

    Raises NotTakenError, also when a quorum answers.
    """
    permit = fetch_backup.make_permit(genesis, admin)
    best: fetch_backup.VerifiedBackup | None = None
    said, present = [], []
    async with aiohttp.ClientSession() as http:
        chain = await follow(http, genesis, known)

        async def take(member: Member) -> tuple[str, fetch_backup.VerifiedBackup | str]:
            path = directory / f"{member.name}{fetch_backup.SUFFIX}"
            try:
                return member.name, await fetch_backup.take(http, genesis, member, permit, path)
            except fetch_backup.NotTakenError as error:
                return member.name, str(error)

        async with as_answered(map(take, chain.current.members)) as answers:
            for answer in answers:
                name, taken = await answer
                if isinstance(taken, str):
                    said.append(taken)
                else:
                    present.append(name)
                    best = _newer(best, taken)
    if best is None:
        raise fetch_backup.NotTakenError("no survivor sent a valid backup: " + "; ".join(said))
    _refuse_quorum(chain, present, best)
    gone = tuple(m.name for m in chain.current.members if m.name not in present)
    return Survivors(tuple(sorted(present)), gone, best)


def _newer(
    best: fetch_backup.VerifiedBackup | None, taken: fetch_backup.VerifiedBackup
) -> fetch_backup.VerifiedBackup:
    """Return the newer of two backups, and delete the other one's file."""
    if best is None:
        return taken
    better, worse = (taken, best) if taken.origin.index > best.origin.index else (best, taken)
    worse.path.unlink()
    return better


def _refuse_quorum(
    chain: RecordChain, present: list[str], best: fetch_backup.VerifiedBackup
) -> None:
    record = chain.current
    n = len(record.members)
    if len(present) >= quorum(n, record.trust):
        best.path.unlink()
        raise fetch_backup.NotTakenError(
            f"{len(present)} of {n} members answer, which is a quorum: nothing has to be lost. "
            "Replace what is broken, or take a backup with `dwcp backup create`"
        )


def _prepare(data_dir: Path, new_dir: Path, left: Survivors) -> None:
    """Keys, backup and manifest of the recovered cluster."""
    for name in _KEYS:
        source = data_dir / name
        if source.is_dir():
            shutil.copytree(source, new_dir / name)
        elif source.exists():
            shutil.copy2(source, new_dir / name)
    # until a cluster exists, its directory may contain only keys and a manifest
    backup = new_dir.with_name(f"{new_dir.name}{fetch_backup.SUFFIX}")
    left.best.path.replace(backup)
    tree: dict[str, Any] = yaml.safe_load((data_dir / "manifest.yaml").read_text())
    tree["spec"]["bootstrap"] = {
        "backup": {
            "file": str(backup.absolute()),
            "genesisHash": left.best.origin.genesis.hex(),
            "acceptedLoss": left.loss(),
        }
    }
    (new_dir / "manifest.yaml").write_text(yaml.safe_dump(tree, sort_keys=False))
