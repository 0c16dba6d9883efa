"""Reads the log after a start, and finds out whether it is damaged. wal.py explains the cases."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dwcp import system
from dwcp_replica.durable.segment import (
    HeaderError,
    Scan,
    ScanEnd,
    SegmentHeader,
    has_record_after,
    scan_segment,
)
from dwcp_replica.durable.sync_mark import read_sync_mark
from dwcp_runtime.files import replace_file, sync_directory

STATE: Final = "state.json"
SYNC_FAILED: Final = "sync-failed"


class DamageKind(StrEnum):
    """The kind of damage. Also used as a metric label."""

    UNFINISHED = "unfinished"
    TAIL = "tail"
    MIDDLE = "middle"


class Damage(Struct, frozen=True):
    """Damage in the log. Unless it is `harmless`, the replica must not sign anything.

    `dropped` is the file in the log's directory that contains the bytes that were cut off.
    """

    kind: DamageKind
    harmless: bool
    detail: str
    dropped: str | None = None

    def __str__(self) -> str:
        return f"log damage ({self.kind}): {self.detail}"


class LogState(Struct, frozen=True):
    """state.json: what the log's directory contains besides the segments.

    - `boot_id`: identifies the boot of the machine when the log was last opened
    - `segment`: the number of the last segment, or 0 before the first one
    - `damage`: the end of the log was lost at some time
    - `first`: the log begins with this segment. Earlier ones are no longer needed.
    """

    boot_id: str
    segment: int = 0
    damage: Damage | None = None
    first: int = 1


@dataclass(slots=True)
class RecoveredLog:
    """The result of reading a log: its valid records in order, and where to write the next one.

    `header` and `end` describe the last segment. `header` is None if the log is empty. If
    `is_writable` is False, the log is damaged in the middle.
    """

    state: LogState
    payloads: list[bytes] = field(default_factory=list)
    header: SegmentHeader | None = None
    end: int = 0
    next_ordinal: int = 1
    total_bytes: int = 0
    damage: Damage | None = None
    is_writable: bool = True


def segment_path(directory: Path, number: int) -> Path:
    """The file of a segment."""
    return directory / f"{number:016d}.seg"


def store_state(directory: Path, state: LogState) -> None:
    """Write the log's state atomically. Raises OSError.

    If nothing has changed, nothing is written, so that a replica can start even if the disk is
    full.
    """
    path, data = directory / STATE, msgspec.json.encode(state)
    if not path.exists() or path.read_bytes() != data:
        replace_file(path, data)


def recover(directory: Path, binding: bytes, boot_id: str) -> RecoveredLog:
    """Read all segments.

    If the end is damaged, save a copy of it and cut it off. Raises OSError.
    """
    numbers = _segment_numbers(directory)
    state = _read_state(directory, numbers)
    if isinstance(state, Damage):
        return _mark_middle_damage(RecoveredLog(LogState(boot_id)), state.detail)
    log = RecoveredLog(msgspec.structs.replace(state, boot_id=boot_id), damage=state.damage)
    is_same_boot = state.boot_id == boot_id
    highest = max(state.segment, *numbers) if numbers else state.segment
    for obsolete in [number for number in numbers if number < state.first]:
        segment_path(directory, obsolete).unlink()  # a crash prevented its removal
    for number in range(state.first, highest + 1):
        if number not in numbers:
            return _mark_middle_damage(log, f"segment {number} of {highest} is missing")
        if not _read_segment(log, directory, number, highest, binding, is_same_boot):
            return log
    log.state = msgspec.structs.replace(log.state, segment=highest)
    _check_complete(log, read_sync_mark(directory))
    return log


def _check_complete(log: RecoveredLog, synced: int) -> None:
    """Report a damaged tail if the log ends before the last record that was synced."""
    last = log.next_ordinal - 1
    if last < synced and (log.damage is None or log.damage.harmless):
        detail = f"the log ends after record {last}, but {synced} were synced, perhaps with votes"
        log.damage = Damage(DamageKind.TAIL, harmless=False, detail=detail)
        log.state = msgspec.structs.replace(log.state, damage=log.damage)


def _segment_numbers(directory: Path) -> list[int]:
    names = (path.name for path in directory.iterdir())
    return sorted(
        int(name[:16])
        for name in names
        if len(name) == 20 and name.endswith(".seg") and name[:16].isdecimal()
    )


def _read_state(directory: Path, numbers: list[int]) -> LogState | Damage:
    try:
        data = (directory / STATE).read_bytes()
    except FileNotFoundError:
        if not numbers:
            return LogState("")
        return Damage(DamageKind.MIDDLE, harmless=False, detail=f"{STATE} is missing")
    try:
        return msgspec.json.decode(data, type=LogState)
    except msgspec.DecodeError as error:
        detail = f"{STATE} is damaged: {error}"
        return Damage(DamageKind.MIDDLE, harmless=False, detail=detail)


def _mark_middle_damage(log: RecoveredLog, detail: str) -> RecoveredLog:
    log.is_writable = False
    log.damage = Damage(
        DamageKind.MIDDLE,
        harmless=False,
        detail=f"{detail}; the log is left as it is: replace this member under a new name",
    )
    log.header = None
    return log


def _read_segment(
    log: RecoveredLog,
    directory: Path,
    number: int,
    highest: int,
    binding: bytes,
    is_same_boot: bool,
) -> bool:
    """Read the records of a segment. Returns False if the log must not be read further."""
    path = segment_path(directory, number)
    data = path.read_bytes()
    try:
        header = SegmentHeader.decode(data)
    except HeaderError as fault:
        _mark_middle_damage(log, f"segment {number}: {fault}")
        return False
    # With another member's log, this one would not know its own votes.
    if header.binding != binding:
        _mark_middle_damage(log, f"segment {number} belongs to another member or cluster")
        return False
    if number == log.state.first:
        log.next_ordinal = header.first
    if header.segment != number or header.first != log.next_ordinal:
        _mark_middle_damage(
            log,
            f"the header of segment {number} names segment {header.segment} and record "
            f"{header.first}, but record {log.next_ordinal} is expected",
        )
        return False
    scan = scan_segment(header, data)
    log.payloads += scan.payloads
    log.total_bytes += scan.end
    log.next_ordinal += len(scan.payloads)
    log.header, log.end = header, scan.end
    if scan.reason is ScanEnd.END:
        return True
    # A crash tears only the last write. Valid records after the damage mean that synced records are
    # lost, and cutting the log here would lose more.
    if number < highest or has_record_after(header, data, scan.end):
        _mark_middle_damage(
            log, f"segment {number} is damaged at byte {scan.end}, and valid records follow"
        )
        return False
    _cut_tail(log, path, data, scan, is_same_boot)
    return True


def _cut_tail(log: RecoveredLog, path: Path, data: bytes, scan: Scan, is_same_boot: bool) -> None:
    """Cut off everything after the last valid record. Unless this is harmless, keep a copy."""
    bytes_cut = len(data) - scan.end
    where = f"{bytes_cut} bytes at byte {scan.end} of {path.name}"
    # Without a reboot, the kernel still has every byte that was written, so a short record was
    # never synced. After a reboot, the disk may have lost a synced one (epochs.md, Damaged tail).
    if scan.reason is ScanEnd.SHORT and is_same_boot:
        damage = Damage(
            DamageKind.UNFINISHED,
            harmless=True,
            detail=f"{where} are a record that was being written when the process ended",
        )
    else:
        aside = path.with_name(f"{path.stem}-{scan.end}.dropped")
        replace_file(aside, data[scan.end :])
        damage = Damage(
            DamageKind.TAIL,
            harmless=False,
            detail=f"{where} are not a valid record and may have contained synced votes",
            dropped=aside.name,
        )
        log.state = msgspec.structs.replace(log.state, damage=damage)
        # Stored before the cut. Otherwise a crash in between would leave a log that looks whole,
        # and the member would sign again.
        store_state(path.parent, log.state)
    _truncate(path, scan.end)
    if log.damage is None or not damage.harmless:
        log.damage = damage


def _truncate(path: Path, length: int) -> None:
    fd = os.open(path, os.O_WRONLY)
    try:
        os.ftruncate(fd, length)
        system.sync_file(fd)
    finally:
        os.close(fd)
    sync_directory(path.parent)
