"""Makes a backup from the volume of a stopped member, to recover a cluster that has no quorum.

This module opens the log and the state as a member does at startup, but executes no entries.
Opening can modify files, for example by cutting off the damaged end of the log. The volume may hold
the last copy of the data, and may be mounted read-only. So all work is done on a temporary copy.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Generator
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from dwcp.crdt import Rules
from dwcp.documents.file import DocumentFile
from dwcp.identity import Ed25519Signer
from dwcp.wire.epoch_chain import PackedRecords
from dwcp.wire.records import EpochRecord
from dwcp.wire.signing import Signer
from dwcp_replica.durable.datadir import DataDirectory
from dwcp_replica.durable.faults import ForeignDirectory
from dwcp_replica.durable.rekey import KEY, MEMBER, MemberFile
from dwcp_replica.durable.space import SPARE
from dwcp_replica.node.results_file import ResultsFile
from dwcp_replica.node.startup import recover
from dwcp_replica.store.backup.documents import Holding, holdings_of
from dwcp_replica.store.backup.state import full_parts
from dwcp_runtime.wire.backup import FORMAT, BackupHead, BackupPart, SkippedCommands

_DOCUMENTS = "documents.db"
_NOT_NEEDED = shutil.ignore_patterns("archive", SPARE, f"{_DOCUMENTS}*", "lost+found", "*.tmp")


def _left_out(folder: str, names: list[str]) -> set[str]:
    """Tell `copytree` which files to skip, and check that the others are safe to copy."""
    left_out = _NOT_NEEDED(folder, names)
    for name in set(names) - left_out:
        _check_regular(Path(folder, name))
    return left_out


def _check_regular(path: Path) -> None:
    """Refuse links and devices: a link to /dev/zero would be copied until the disk is full."""
    if path.is_symlink() or not (path.is_file() or path.is_dir()):
        raise ForeignDirectory(f"{path.name} is not a regular file")


def volumes_in(path: Path) -> list[Path]:
    """Find the member volumes at `path`: either `path` itself, or its direct subdirectories."""
    if (path / MEMBER).exists():
        return [path]
    return sorted(file.parent for file in path.glob(f"*/{MEMBER}"))


def has_key(volume: Path) -> bool:
    """True if the volume has its member's signing key. A removed member erases that key."""
    return os.path.lexists(volume / KEY)


def documents_of(volume: Path, rules: Rules) -> tuple[list[Holding], Signer]:
    """Read the shared documents and the signing key from a volume.

    The documents are not verified. For the possible errors, see `backup_of`.
    """
    with TemporaryDirectory() as scratch:
        for path in (volume / KEY, *volume.glob(f"{_DOCUMENTS}*")):
            _check_regular(path)
            shutil.copyfile(path, Path(scratch, path.name))
        with closing(DocumentFile(Path(scratch, _DOCUMENTS))) as file:
            return holdings_of(file.load(rules).store), Ed25519Signer.load(volume / KEY)


def backup_of(
    volume: Path, genesis: EpochRecord, skip_commands_from: int | None
) -> Generator[BackupPart, None, None]:
    """Generate a backup from the saved state and the agreed log entries that come after it.

    The backup is not verified.

    `skip_commands_from` is an optional log index, for clusters with a user-defined state machine.
    A restore will skip that machine's commands from this index on. The index is signed and stored
    in the backup.

    The temporary directory needs room for a copy of the volume. Raises OSError and the errors in
    durable/faults.py. A damaged or hostile volume can cause other exceptions, too.
    """
    with ExitStack() as stack:
        copy = Path(stack.enter_context(TemporaryDirectory())) / volume.name
        shutil.copytree(volume, copy, ignore=_left_out, copy_function=shutil.copyfile)
        member = msgspec.json.decode((copy / MEMBER).read_bytes(), type=MemberFile)
        directory = DataDirectory.open(copy, name=member.name, cluster=genesis.cluster)
        stack.enter_context(closing(directory))
        signed = directory.genesis
        if signed is None or signed.record != genesis:
            raise ForeignDirectory("it does not belong to this cluster")
        recovered = recover(directory, genesis)
        stack.callback(recovered.state.close)
        if recovered.wal is not None:
            stack.callback(recovered.wal.close)
        outline = recovered.core.outline(recovered.checkpoints.saved)
        if outline is None or recovered.store.is_fetching_state:
            raise ForeignDirectory("it has no certified state")
        results = ResultsFile(copy).read(recovered.checkpoints.saved)
        records = PackedRecords.of(recovered.core.certified)
        skipped = None
        if skip_commands_from is not None:
            signer, _ = recovered.keys.of(recovered.core.record)
            sig = signer.sign(
                SkippedCommands.signing_bytes(genesis.hash(), skip_commands_from, results)
            )
            skipped = SkippedCommands(skip_commands_from, signer.public_key, sig)
        head = BackupHead(
            FORMAT, signed, records, outline.checkpoint, outline.body, results, skipped
        )
        snapshot = None if outline.is_empty else recovered.checkpoints.view()
        yield from full_parts(head, outline, snapshot)
