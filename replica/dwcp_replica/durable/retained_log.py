"""Keeps log segments after the log was cut, and reads entries for incremental backups.

Segments also contain entries that a later view replaced, and copies of entries. The final ones are
found by following the hashes back from a stable checkpoint. Readers take no lock: if a segment
disappears meanwhile, entries are missing, and the backup is taken from another member.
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

        The epoch records that verify them are added to `records`, by epoch. The engine may have
        dropped them. This call and the iterator both block.
        """
        names = {path.name for place in (self.wal, self.archive) for path in place.glob("*.seg")}
        wanted = last.hash()
        missing = last.index - after
        plan: list[tuple[str, list[bytes]]] = []
        epochs = set[int]()
        for name in sorted(names, reverse=True):
            if missing <= 0 and epochs <= {0, *records}:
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
                missing = missing - 1
            plan.append((name, hashes))
        return self._follow(plan) if missing <= 0 and epochs <= {0, *records} else None

    def _follow(self, plan: list[tuple[str, list[bytes]]]) -> Iterator[Entry]:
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
