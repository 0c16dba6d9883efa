"""How many entries may wait for a stable checkpoint."""

from __future__ import annotations

from dwcp.wire.constants import (
    IN_FLIGHT_MAX,
    WINDOW_INTERVALS,
)
from dwcp.wire.records import EpochRecord


def window(record: EpochRecord) -> int:
    """The maximum number of entries above a stable checkpoint."""
    return WINDOW_INTERVALS * max(record.settings.checkpoint_interval, IN_FLIGHT_MAX)
