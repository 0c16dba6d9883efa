"""The file `results` in a member's volume: a hash of the machine's results for each recent entry.

It is a ring of slots, and exists only if the cluster has a machine. A slot is written before the
answer is sent, but it is not synced: a power failure or a full disk can leave the last entries
without this check. No data depends on the file.
"""

from __future__ import annotations

import os
import struct
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import astuple

from dwcp_replica.store.machine import ResultMarks
from dwcp_runtime.files import PRIVATE
from dwcp_runtime.wire.backup import RESULT_MARKS_MAX, RESULTS_HASH_BYTES, ResultMark

_MARK: Final = struct.Struct(f">QL{RESULTS_HASH_BYTES}sQQ?")
_SLOT: Final = struct.Struct(f">{_MARK.size}sL")
"""A mark and its checksum, so that a damaged slot is not taken for another result."""


class ResultsFile(ResultMarks):
    """Results that outlive the process."""

    def __init__(self, volume: Path) -> None:
        super().__init__()
        self._path = volume / "results"

    def read(self, after: int) -> tuple[ResultMark, ...]:
        """The marks of the entries above this index. Raises OSError."""
        data = self._path.read_bytes() if self._path.exists() else b""
        slots = _SLOT.iter_unpack(data[: len(data) - len(data) % _SLOT.size])
        marks = (ResultMark(*_MARK.unpack(mark)) for mark, crc in slots if zlib.crc32(mark) == crc)
        return tuple(mark for mark in marks if mark.index > after)

    def keep(self, mark: ResultMark) -> None:
        """See ResultMarks."""
        data = _MARK.pack(*astuple(mark))
        flags = os.O_WRONLY | os.O_CREAT
        with suppress(OSError), os.fdopen(os.open(self._path, flags, PRIVATE), "wb", 0) as file:
            file.seek(mark.index % RESULT_MARKS_MAX * _SLOT.size)
            file.write(_SLOT.pack(data, zlib.crc32(data)))

    def clear(self) -> None:
        """See ResultMarks."""
        super().clear()
        self._path.unlink(missing_ok=True)
