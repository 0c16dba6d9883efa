"""How a member's volume is shared out (docs/design/storage.md, The volume's budget).

The operator derives the quota from the volume's size. Members derive their other limits from the
quota, so that they need no further setting.
"""

from __future__ import annotations

from typing import Final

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
