"""Verifies a chain of backups by restoring it in memory, and joins it into one backup.

To restore a point in time, entries are executed up to the first one with a later time. From there
to the end of that file, only the headers are kept: they lead to a certificate, which proves the
executed entries. That first later entry must exist. Without it, nothing shows that no write before
the point in time is missing.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from itertools import takewhile
from pathlib import Path
from typing import BinaryIO, Self

from dwcp.identity import Ed25519Verifier
from dwcp.wire.backup import (
    BackupDamagedError,
    BackupEnd,
    BackupEntries,
    BackupHead,
    BackupLinks,
    BackupPart,
    framed,
    parts_of,
)
from dwcp.wire.chain import Entry
from dwcp.wire.records import Origin
from dwcp_operator.backups.catalog import Catalog, Chain, time_text
from dwcp_operator.backups.errors import BackupError
from dwcp_replica.node.machines import load_machine
from dwcp_replica.store.backup import BackupFaultError, Importer, batch_of
from dwcp_replica.store.records import MemoryRecords
from dwcp_runtime.files import replacing


@dataclass(frozen=True, slots=True)
class Verified:
    """What a backup restores. `wall_ms` is the leader's clock in its last entry."""

    origin: Origin
    revision: int
    records: int
    wall_ms: int

    def row(self, file: str, size_bytes: int) -> dict[str, object]:
        """The fields that commands print about this backup."""
        return {
            "file": file,
            "genesis": self.origin.genesis.hex(),
            "epoch": self.origin.epoch,
            "index": self.origin.index,
            "revision": self.revision,
            "time": time_text(self.wall_ms / 1000),
            "records": self.records,
            "bytes": size_bytes,
        }


class Replay:
    """Restores files in memory, up to the time `at_ms`, and writes what it uses to `out`.

    Methods raise BackupError, also once the monotonic clock passes `ends_s`. After an error the
    object cannot be used again.
    """

    def __init__(
        self,
        genesis: bytes,
        at_ms: int | None = None,
        out: BinaryIO | None = None,
        ends_s: float = math.inf,
    ) -> None:
        machine = load_machine(os.environ.get("DWCP_MACHINE"))
        self.importer = Importer(MemoryRecords(), Ed25519Verifier(), machine)
        self._genesis = genesis
        self._at_ms = at_ms
        self._out = out
        self._ends_s = ends_s
        self.end = BackupEnd(None)
        self._reached = False
        self.is_cut = False
        """True if entries at the end were left out, so that no backup can follow."""

    @property
    def index(self) -> int:
        """The index of the last entry so far."""
        return self.importer.index

    def read(self, catalog: Catalog, chain: Chain) -> Self:
        """Restore the files of a chain, up to the one that covers `at_ms`."""
        for number in range(max(chain.files) + 1):
            if (file := chain.files.get(number)) is None:
                url = catalog.storage.url(chain.name(number))
                raise BackupError(f"{url} is missing, and the later backups of its chain need it")
            self.take(catalog.storage.url(file.name), catalog.read(file.name))
            if self._reached:
                return self
        if self._at_ms is not None:
            end = time_text(self.importer.wall_ms / 1000)
            raise BackupError(f"{catalog.storage.url(chain.last.name)} ends at {end}")
        return self

    def take(self, label: str, pieces: Iterable[bytes]) -> None:
        """Restore one file. `label` names it in errors."""
        try:
            for part in parts_of(pieces):
                self.take_part(part)
        except (BackupError, BackupFaultError, BackupDamagedError) as error:
            raise BackupError(f"{label}: {error}") from None

    def take_part(self, part: BackupPart) -> None:
        """Restore one part of a file. Also raises BackupFaultError."""
        for used in self._select(part):
            self._use(used)

    def finish(self) -> Verified:
        """End the restore after the last file."""
        self._use(self.end)
        importer = self.importer
        assert importer.origin is not None, "a whole backup was read"
        return Verified(importer.origin, importer.revision, importer.count, importer.wall_ms)

    def _select(self, part: BackupPart) -> Iterator[BackupPart]:
        if time.monotonic() > self._ends_s:
            raise BackupError("its chain takes too long to verify: take full backups more often")
        match part:
            case BackupHead():
                # Anybody can create a cluster, and sign a backup that is valid for its genesis.
                if (genesis := part.genesis.record.hash()) != self._genesis:
                    raise BackupError(
                        f"it belongs to the cluster with genesis {genesis.hex()}, "
                        f"not to {self._genesis.hex()}"
                    )
                if part.checkpoint is not None:  # fail before the state is read
                    self._check_start(batch_of(Entry(part.checkpoint.header, part.body)).wall_ms)
                yield part
            case BackupEntries(entries) if self._at_ms is not None:
                yield from self._split(entries, self._at_ms)
            case BackupEnd():
                self.importer.prove(part)
                self._check_start(self.importer.wall_ms)
                self.end = part
            case _:
                yield part

    def _check_start(self, wall_ms: int) -> None:
        if self._at_ms is not None and wall_ms > self._at_ms:
            raise BackupError("it begins after that time")

    def _split(self, entries: tuple[Entry, ...], at_ms: int) -> Iterator[BackupPart]:
        if not self._reached:
            if self.is_cut:  # headers have no time: they could hide writes before `at_ms`
                raise BackupError("entries are missing")
            before = tuple(takewhile(lambda entry: batch_of(entry).wall_ms <= at_ms, entries))
            yield BackupEntries(before)
            entries = entries[len(before) :]
        if entries:
            self._reached = True
            yield BackupLinks(tuple(entry.header for entry in entries))

    def _use(self, part: BackupPart) -> None:
        self.importer.take(part)
        self.is_cut |= isinstance(part, BackupLinks)
        if self._out is not None:
            self._out.write(framed(part))


def verify_all(
    source: str,
    key: bytes | None,
    genesis: bytes,
    max_age_s: float | None,
    on_verified: Callable[[dict[str, object]], None],
) -> list[str]:
    """Verify every chain in `source`, and return the problems. Raises BackupError, OSError."""
    catalog, chains, _ = Catalog.find(source, key)
    problems, newest_s = [], 0.0
    for chain in chains:
        try:
            verified = Replay(genesis).read(catalog, chain).finish()
        except BackupError as error:
            problems.append(str(error))
            continue
        newest_s = max(newest_s, chain.last.written_s)
        on_verified(verified.row(catalog.storage.url(chain.last.name), chain.size_bytes))
    if max_age_s is not None and time.time() - newest_s > max_age_s:
        problems.append(f"no good backup was written in the last {max_age_s:.0f} s")
    return problems


def assemble(
    source: str, key: bytes | None, genesis: bytes, at: datetime | None, path: Path
) -> Verified:
    """Write one verified, unencrypted backup to `path`. Raises BackupError, OSError."""
    catalog, chains, is_named = Catalog.find(source, key)
    if at is None and not is_named:
        newest = catalog.storage.url(chains[-1].last.name)
        raise BackupError(f"give a time with --at, or name one backup, such as {newest}")
    at_ms = None if at is None else round(at.timestamp() * 1_000_000) // 1000
    problems = [] if at is None else [f"no backup covers {time_text(at.timestamp())}"]
    for chain in reversed(chains):
        try:
            with replacing(path) as out:
                return Replay(genesis, at_ms, out).read(catalog, chain).finish()
        except BackupError as error:
            problems.append(str(error))
    raise BackupError("; ".join(problems))
