"""Keeps the signed headers and election certificates of deleted log files, as evidence.

The leader signs the header of each log entry. Two different headers for the same position prove
that the leader has lied. So the log compactor (node/engine/log_compactor.py) saves the headers here
before it deletes log files (*segments*). A header needs about 140 bytes, even for a large entry.
An *election certificate* holds the votes that elected a leader.

Evidence is grouped by *epoch*, a period with fixed members and settings. An epoch's evidence is
kept until a quorum has started a later epoch (epochs.md, Checkpoints). Each compaction writes one
archive file for each epoch. Several files may contain the same header.
"""

from __future__ import annotations

import logging
import secrets
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dwcp.wire.chain import EntryHeader
from dwcp_replica.consensus.effects import BranchRecord, ElectionRecord, EntryRecord, Record
from dwcp_replica.durable.faults import DiskFailure
from dwcp_replica.durable.files import NO_SPACE, raise_if_exhausted
from dwcp_replica.durable.segment import (
    SALT_BYTES,
    SegmentError,
    SegmentHeader,
    encode_record,
    read_payloads,
)
from dwcp_runtime.files import make_directory, replace_file
from dwcp_runtime.wire.peer import AnyElection

_SUFFIX: Final = ".kept"

_log = logging.getLogger(__name__)


class Archived(Struct, frozen=True, array_like=True):
    """The content of one archive file."""

    headers: tuple[EntryHeader, ...]
    elections: tuple[AnyElection, ...]


_decoder = msgspec.msgpack.Decoder(Record)


class Archive:
    """The evidence in a member's `archive/`. Its methods block, and can run in any thread."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.limit_bytes = sys.maxsize
        """The archive's size limit. Above it, the oldest files are deleted even if still needed."""
        self.first_epoch = 0
        """The oldest epoch whose evidence is still needed."""
        self._lock = threading.Lock()
        self._sizes = {file.name: file.stat().st_size for file in path.glob(f"*{_SUFFIX}")}

    def size_bytes(self, epoch: int) -> int:
        """The size of an epoch's evidence. Does not block."""
        return sum(size for name, size in self._sizes.copy().items() if _epoch_of(name) == epoch)

    def add(self, segments: Sequence[Path], binding: bytes) -> list[str]:
        """Archive the evidence in these log files. `binding` identifies the member (wal.py).

        Returns a description of each damaged file. Raises DiskFailure and ForeignDirectory.
        """
        damage: list[str] = []
        try:
            for epoch, kept in _evidence(segments, self.first_epoch, damage).items():
                number = int(segments[-1].stem)
                header = SegmentHeader(number, 1, binding, secrets.token_bytes(SALT_BYTES))
                data = header.encode() + encode_record(header, 1, msgspec.msgpack.encode(kept))
                name = f"{epoch:016d}-{number:016d}{_SUFFIX}"
                make_directory(self.path)
                replace_file(self.path / name, data)
                self._sizes[name] = len(data)
        except OSError as error:
            # On a full disk, drop the evidence, so that the caller can still delete the log files.
            # Otherwise the disk would stay full, and the member could not vote.
            if error.errno not in NO_SPACE:
                raise DiskFailure(f"cannot write to {self.path}: {error}") from error
            _log.warning("evidence-dropped", extra={"detail": str(error)})
        self.prune()
        return damage

    def prune(self) -> None:
        """Delete the evidence that is no longer needed, or does not fit. Raises OSError."""
        with self._lock:
            room_bytes = self.limit_bytes
            for name, size_bytes in sorted(self._sizes.copy().items(), reverse=True):
                room_bytes -= size_bytes
                is_needed = _epoch_of(name) >= self.first_epoch
                if room_bytes < 0 or not is_needed:
                    (self.path / name).unlink(missing_ok=True)
                    del self._sizes[name]
                    if is_needed:
                        _log.warning("evidence-dropped", extra={"detail": f"no room for {name}"})


def _epoch_of(name: str) -> int:
    return int(name[:16])


def _evidence(segments: Sequence[Path], first_epoch: int, damage: list[str]) -> dict[int, Archived]:
    """The evidence in these segments, by epoch. Any damage is added to `damage`."""
    # The inner dicts drop duplicates and keep the order.
    headers: defaultdict[int, dict[EntryHeader, None]] = defaultdict(dict)
    elections: defaultdict[int, dict[bytes, AnyElection]] = defaultdict(dict)
    for path in segments:
        for record in _records(path, damage):
            match record:
                case EntryRecord(entry):
                    headers[entry.header.epoch][entry.header] = None
                case BranchRecord(entries):
                    for entry in entries:
                        headers[entry.header.epoch][entry.header] = None
                case ElectionRecord(election):
                    elections[election.epoch][election.digest()] = election
    return {
        epoch: Archived(tuple(headers[epoch]), tuple(elections[epoch].values()))
        for epoch in sorted({*headers, *elections})
        if epoch >= first_epoch
    }


def _records(path: Path, damage: list[str]) -> Iterator[Record]:
    """Read record by record. Loading a whole segment at once would fragment the memory."""
    try:
        with path.open("rb") as file:
            yield from map(_decoder.decode, read_payloads(file))
    except (OSError, SegmentError) as error:
        raise_if_exhausted(error)
        # A newer segment has all that the member needs, so deleting this one repairs the log. If we
        # stopped instead, the next start would find the damage, and the member could never vote.
        damage.append(f"{path.name}: {error}")
        _log.warning("evidence-dropped", extra={"detail": damage[-1]})
