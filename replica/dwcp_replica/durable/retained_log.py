"""Keeps old log files (segments) after a compaction, and reads them for incremental backups.

A backup needs the final entries in order. But segments also contain duplicates, and entries that a
later leader has replaced. So they are read twice. The first pass starts at an entry that is known
to be final, and follows each entry's hash of its predecessor backwards. The second pass goes
forwards, and yields the entries with those hashes.

Readers take no lock. If a segment disappears meanwhile, entries are missing, and the backup is
taken from another member.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from dwcp.wire.chain import EntryHeader
from dwcp.wire.epoch_chain import CertifiedRecord
from dwcp_replica.consensus.effects import EntryRecord, EpochBegun, Record, expanded
from dwcp_replica.durable.segment import SegmentError, read_payloads
from dwcp_runtime.wire.log import Entry

_decoder = msgspec.msgpack.Decoder(Record)


def retire(segments: Sequence[Path], archive: Path, retention_bytes: int) -> None:
    """Take segments out of the log, and keep the newest in the archive, up to this total size."""
    for path in segments:
        if retention_bytes:
            with suppress(OSError):  # a full disk needs the room more than a backup does
                archive.mkdir(exist_ok=True)
                path.replace(archive / path.name)
        path.unlink(missing_ok=True)
    for path in sorted(archive.glob("*.seg"), reverse=True):
        retention_bytes -= path.stat().st_size
        if retention_bytes < 0:
            path.unlink()


@dataclass(frozen=True, slots=True)
class RetainedLog:
    """The entries in a member's current and retired segments."""

    wal: Path
    archive: Path

    def entries(
        self, after: int, last: EntryHeader, records: dict[int, CertifiedRecord]
    ) -> Iterator[Entry] | None:
        """The entries above index `after` that lead to `last`, or None if one is missing.

        The epoch records that verify the entries are added to `records`, because the engine may no
        longer have them. This call and the iterator both block.
        """
        names = {path.name for place in (self.wal, self.archive) for path in place.glob("*.seg")}
        wanted = last.hash()
        missing = last.index - after
        plan: list[tuple[str, list[bytes]]] = []
        epochs = set[int]()

        def is_complete() -> bool:
            # Epoch 0 needs no record here, because its record is the genesis.
            return missing <= 0 and epochs <= {0, *records}

        for name in sorted(names, reverse=True):
            if is_complete():
                break
            headers = {}
            for record in self._read(name):
                if isinstance(record, EntryRecord):
                    headers[record.entry.header.hash()] = record.entry.header
                elif isinstance(record, EpochBegun):
                    records[record.certified.record.epoch] = record.certified
            hashes = []
            while missing > 0 and wanted in headers:
                hashes.append(wanted)
                epochs.add(headers[wanted].epoch)
                wanted = headers[wanted].prev
                missing -= 1
            plan.append((name, hashes))
        return self._follow(plan) if is_complete() else None

    def _follow(self, plan: list[tuple[str, list[bytes]]]) -> Iterator[Entry]:
        """Yield the entries, oldest first. `plan` lists segments and their hashes, newest first."""
        for name, hashes in reversed(plan):
            for record in self._read(name):
                if not hashes:
                    break
                if isinstance(record, EntryRecord) and record.entry.header.hash() == hashes[-1]:
                    hashes.pop()
                    yield record.entry

    def _read(self, name: str) -> Iterator[Record]:
        for place in (self.wal, self.archive):
            with suppress(OSError, SegmentError), (place / name).open("rb") as file:
                yield from expanded(map(_decoder.decode, read_payloads(file)))
                return
