"""Combines one or more sources of data into the single backup from which a new cluster starts.

A source can be:

- a backup file
- a directory or bucket of backups, together with the time to restore
- the volume of a stopped member
- the URL of a backup server (server.py)

Each source is converted to an ordinary backup, and verified by replay.py. A backup holds a log and
the clients' shared documents. Document edits are not in the log. The combined backup gets the
longest log of any source, and the document edits of all sources. So a malicious source cannot
remove another source's data.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from dwcp.keys import key_range
from dwcp.trusted_history import RefutedError, TrustedHistory
from dwcp.wire.operations import KeyValue
from dwcp_operator.admin.directory import Warn, load_genesis
from dwcp_operator.backups import documents
from dwcp_operator.backups.catalog import Catalog, time_text
from dwcp_operator.backups.errors import BackupError, RefutedBackupError
from dwcp_operator.backups.predecessors import Predecessors
from dwcp_operator.backups.replay import Replay, Verified, keep_newest
from dwcp_operator.backups.volumes import ENTRY_S_MAX, Volumes
from dwcp_replica.durable.rekey import MEMBER
from dwcp_replica.node.restore_backup import read_source
from dwcp_replica.store.backup.loss import Loss
from dwcp_runtime.files import pieces_of, replacing
from dwcp_runtime.wire.backup import framed


@dataclass(frozen=True, slots=True)
class Sources:
    """Reads and verifies the sources of one cluster.

    - `trusted`: the cluster's known configurations, against which each source is checked
    - `key`: the encryption key of stored backups
    - `at`: the point in time to restore
    - `revision`: the new cluster's first revision. It is given if several organizations restore a
      shared cluster, because all of them must start at the same revision.
    - `tls`: a directory with the certificates for connecting to a backup server
    - `accepts_unproven`: whether the user accepts data that was signed only by former members
    - `entry_s_max`: the time limit for executing one log entry of a volume
    """

    trusted: TrustedHistory
    warn: Warn
    key: bytes | None = None
    at: datetime | None = None
    revision: int | None = None
    tls: Path | None = None
    accepts_unproven: bool = False
    entry_s_max: float = ENTRY_S_MAX

    def assemble(self, names: Sequence[str], path: Path) -> Verified:
        """Write one verified, unencrypted backup. Raises AdminError, BackupError, OSError."""
        verified = self._read(names[0], path) if len(names) == 1 else self._join(names, path)
        try:
            verified.check_consent(self.warn, accepts_unproven=self.accepts_unproven)
        except BackupError:
            path.unlink()
            raise
        return verified

    def recover(self, volumes: Sequence[str], backups: Sequence[str], path: Path) -> Verified:
        """Write the backup from which a recovery starts, and describe what it loses.

        The data comes from `backups`, or from `volumes` if there are no backups. A directory or
        bucket stands for its newest backup. Raises AdminError, BackupError, OSError.
        """
        if not backups:
            verified = self._recover_volumes(volumes, path)
            verified.check_consent(self.warn, accepts_unproven=self.accepts_unproven)
            return verified
        verified = self.assemble([self._newest(name) for name in backups], path)
        if not volumes:
            return verified
        return replace(verified, losses=(*verified.losses, *self._left_behind(verified, volumes)))

    def _newest(self, name: str) -> str:
        catalog, chains, is_named = Catalog.find(name, self.key)
        if is_named or self.at is not None:
            return name
        return catalog.storage.url(chains[-1].last.name)

    def _left_behind(self, backup: Verified, volumes: Sequence[str]) -> Iterator[Loss]:
        """Describe the data that the volumes have and the backup lacks."""
        try:
            with TemporaryDirectory() as scratch:
                own = self._recover_volumes(volumes, Path(scratch, "own"))
        except BackupError as error:
            text = f"the backup cannot be compared with the volumes: {error}"
            yield Loss("unused-volumes", len(volumes), text)
            return
        if problem := backup.missing_from(own):
            text = f"compared with the volumes, the backup {problem}"
            yield Loss("volumes-have-more", own.origin.index, text)

    def _recover_volumes(self, names: Sequence[str], path: Path) -> Verified:
        if len(names) > 1 or names[0].startswith("https://"):
            return replace(self, accepts_unproven=True, at=None).assemble(names, path)
        folder = Path(names[0])
        genesis = load_genesis(folder if (folder / MEMBER).exists() else folder.parent).record
        volumes = Volumes(folder, None, self.entry_s_max, "--until", self.warn)
        with TemporaryDirectory() as scratch, self._replay(path) as replay:
            file = Path(scratch, "backup")
            losses = volumes.recover(genesis, self.trusted, file).losses
            replay.take_stored(names[0], pieces_of(file))
            return replace(replay.finish(), losses=losses)

    def _join(self, names: Sequence[str], path: Path) -> Verified:
        # Keep the sources' documents in files, because together they may not fit in memory.
        files: list[tuple[bytes, Path]] = []

        def read_all(draft: Path) -> Iterator[tuple[str, Verified]]:
            for name in names:
                verified = self._read(name, draft)
                files.extend(documents.split(verified.importer.documents, draft.parent))
                yield name, verified

        with TemporaryDirectory() as scratch, ExitStack() as stack:
            draft = Path(scratch, "draft")
            newest = Path(scratch, "newest")
            best = keep_newest(read_all(draft), draft, newest)
            assert best is not None, "there are several sources"
            sources = replace(self, trusted=self.trusted.for_cluster(best.importer.record(0)))
            replay = stack.enter_context(sources._replay(path))
            replay.take("the newest source", pieces_of(newest))
            parts = (*documents.joined_parts(files, replay), replay.end)
            replay.take("the joined documents", map(framed, parts))
            joined = replay.finish()
            # Report any edits that could not be merged. For example, a source may have replaced a
            # document's old edits with a snapshot. We accept a snapshot only if a log entry
            # confirms it. If the combined log lacks that entry, the old edits may be lost.
            held = (holding for _, file in files for holding in documents.read_holdings(file))
            if problem := replay.importer.documents.lacking(held):
                loss = Loss("unmerged-backup", 1, f"the result {problem}")
                return replace(joined, losses=(loss, *joined.losses))
            return joined

    def read_keys(self, name: str, prefixes: Sequence[bytes]) -> Iterator[KeyValue]:
        """Verify a backup, and yield its keys under these prefixes. Raises BackupError, OSError."""
        # Keep a reference to `replay`. Its temporary database closes when it is garbage-collected.
        replay, verified = self._read_stored(name, None)
        verified.check_consent(self.warn, accepts_unproven=self.accepts_unproven)
        keys = replay.importer.flush().key_store.keys
        for prefix in prefixes:
            yield from keys.current(*key_range(None, b"", prefix))

    @contextmanager
    def _replay(self, path: Path | None, at_ms: int | None = None) -> Iterator[Replay]:
        with nullcontext() if path is None else replacing(path) as out:
            yield Replay(self.trusted, at_ms, out, starts_cluster=True, revision=self.revision)

    def _read(self, name: str, path: Path) -> Verified:
        if self.tls is not None and name.startswith("https://"):
            pieces = read_source(name, self.tls)
        elif self.at is None and Path(name, MEMBER).is_file():
            pieces = self._backup_of(Path(name))
        else:
            _, verified = self._read_stored(name, path)
            return verified
        with self._replay(path) as replay:
            replay.take_stored(name, pieces)
            return replay.finish()

    def _backup_of(self, volume: Path) -> Iterator[bytes]:
        with TemporaryDirectory() as scratch:
            file = Path(scratch, "backup")
            genesis = load_genesis(volume).record
            volumes = Volumes(volume, None, ENTRY_S_MAX, "--until", self.warn)
            try:
                self.trusted.check_genesis(genesis)
            except RefutedError as error:
                raise RefutedBackupError(f"{volume}: {error}") from None
            volumes.take(genesis, self.trusted, file)
            yield from pieces_of(file)

    def _read_stored(self, name: str, path: Path | None) -> tuple[Replay, Verified]:
        catalog, chains, is_named = Catalog.find(name, self.key)
        at = self.at
        if at is None and not is_named:
            newest = shlex.quote(catalog.storage.url(chains[-1].last.name))
            raise BackupError(f"give a time with --at, or name one backup, such as {newest}")
        at_ms = None if at is None else round(at.timestamp() * 1_000_000) // 1000
        messages_by_cause: dict[str, list[str]] = {}
        predecessors = Predecessors(self.trusted, catalog)
        for chain in reversed(chains):
            sources = replace(self, trusted=predecessors.trusted_for(chain))
            try:
                with sources._replay(path, at_ms) as replay:
                    verified = replay.read(catalog, chain).finish()
                    return replay, predecessors.confirmed(chain, verified, at_ms)
            except BackupError as error:
                if at is None:
                    raise
                # Group messages that differ only in the file name. A wrong encryption key, for
                # example, causes the same error for every backup.
                cause = str(error).replace(chain.stem, "")
                messages_by_cause.setdefault(cause, []).append(str(error))
        assert at is not None, "if no time is given, the loop must return or raise"
        problems = [f"no backup covers {time_text(at.timestamp())}"]
        for first, *others in messages_by_cause.values():
            problems.append(f"{first} (the same for {len(others)} more)" if others else first)
        raise BackupError("; ".join(problems))
