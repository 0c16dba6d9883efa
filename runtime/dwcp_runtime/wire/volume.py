"""How a member's volume is shared out (docs/design/storage.md, The volume's budget).

The operator derives the quota from the volume's size. Members derive their other limits from the
quota, so that they need no further setting.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dwcp.wire.constants import (
    CHECKPOINT_BYTES_MAX,
    CHECKPOINT_PART,
    TRAIL_ATTEMPTS_BYTES_MAX,
    TRAIL_ATTEMPTS_PART,
    TRAIL_CHANGES_BYTES_MAX,
    TRAIL_CHANGES_PART,
)

MIB: Final = 1024**2
QUOTA_BYTES_MAX: Final = 8 * 1024 * MIB
VOLUME_BYTES_MIN: Final = 128 * MIB
"""A smaller volume has no room for a few requests of the largest size."""
VOLUME_PER_QUOTA: Final = 4


def largest_quota_bytes(volume_bytes: int, log_retention_bytes: int = 0) -> int:
    """The largest quota that fits a volume, in whole MiB. It is 0 if the volume is too small."""
    usable_bytes = volume_bytes - log_retention_bytes
    if usable_bytes < VOLUME_BYTES_MIN:
        return 0
    return min(usable_bytes // VOLUME_PER_QUOTA // MIB * MIB, QUOTA_BYTES_MAX)


def documents_file_bytes(quota_bytes: int) -> int:
    """The space for the documents' database on each member, with its temporary files."""
    return quota_bytes // 2


def trail_bytes(quota_bytes: int) -> tuple[int, int]:
    """How much the audit trail keeps of changes, and of attempts that changed nothing."""
    changes_bytes = min(quota_bytes // TRAIL_CHANGES_PART, TRAIL_CHANGES_BYTES_MAX)
    attempts_bytes = min(quota_bytes // TRAIL_ATTEMPTS_PART, TRAIL_ATTEMPTS_BYTES_MAX)
    return changes_bytes, attempts_bytes


def checkpoint_bytes(quota_bytes: int) -> int:
    """This many bytes of entries make a checkpoint due, however few entries they are."""
    return max(1, min(quota_bytes // CHECKPOINT_PART, CHECKPOINT_BYTES_MAX))


@dataclass(frozen=True, slots=True)
class Shares:
    """The limits that one member sets itself, in bytes.

    - `log_growth_bytes`: the log is cut when it has grown by this much.
    - `log_bytes`: the room that the log needs, also while it is being cut.
    - `evidence_bytes`: with this much evidence in the archive, the member asks for a new epoch.
    - `view_bytes`: the state's file does not grow beyond this for the sake of old checkpoints.
    - `reserve_bytes`: with less room than this beside the log's, space is low.
    - `spare_bytes`: the size of a file that is deleted when the disk is full.
    """

    log_growth_bytes: int
    log_bytes: int
    evidence_bytes: int
    view_bytes: int
    reserve_bytes: int
    spare_bytes: int

    @classmethod
    def of(cls, quota_bytes: int, disk_bytes: int) -> Shares:
        """The shares for this quota on a file system of this size, which may be too small."""
        unit = min(max(quota_bytes, VOLUME_BYTES_MIN // 4), disk_bytes // VOLUME_PER_QUOTA)
        step = checkpoint_bytes(quota_bytes)
        return cls(
            log_growth_bytes=min(unit // 8, 64 * MIB),
            log_bytes=max(min(3 * unit // 8 + 14 * MIB, 256 * MIB), 8 * step),
            evidence_bytes=min(unit // 8, 256 * MIB),
            view_bytes=2 * unit,
            reserve_bytes=max(min(unit // 4, 256 * MIB), 4 * step),
            spare_bytes=min(unit // 16, 64 * MIB),
        )

    def is_low(self, room_bytes: int, unused_bytes: int, *, was_low: bool) -> bool:
        """True if the member should take no more data.

        `room_bytes` is the free space plus the log's size. `unused_bytes` are free pages in the
        state's file, which only the state can use. Ending a shortage takes a little more room, so
        that the answer does not change with every write.
        """
        room_bytes -= self.reserve_bytes // 4 if was_low else 0
        has_room = room_bytes + unused_bytes >= self.log_bytes + self.reserve_bytes
        return not has_room or room_bytes < self.log_bytes * 3 // 4

    def growth_bytes(self, room_bytes: int) -> int:
        """How much the history of one commit may add to the state's file.

        The file shrinks only by a copy, which needs room too. If it took the log's room, no delete
        could end the shortage. Ordinary commits are smaller than the reserve, and always allowed.
        """
        needed_bytes = self.log_bytes * 3 // 4 + self.reserve_bytes // 4
        return max(room_bytes - needed_bytes, self.reserve_bytes)

    def fits_copy(self, live_bytes: int, free_bytes: int, *, is_low: bool) -> bool:
        """True if there is room to defragment, and for the log meanwhile.

        A small copy takes little time, and may be the only way out of a shortage.
        """
        margin_bytes = min(self.spare_bytes, live_bytes) if is_low else self.spare_bytes
        return live_bytes + margin_bytes < free_bytes
