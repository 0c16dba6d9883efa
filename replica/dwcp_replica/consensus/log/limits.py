"""Limits of the log: how large an entry may be, and how many entries may wait."""

from __future__ import annotations

from typing import Final

from dwcp.wire.envelope import MAX_ENVELOPE_BYTES
from dwcp.wire.records import EpochRecord

IN_FLIGHT_MAX: Final = 4
"""The maximum number of proposed entries that are not final yet. A few hide the time of a round."""
BATCH_BYTES_MAX: Final = 2 * 1024 * 1024
BATCH_ENVELOPES_MAX: Final = 512
WINDOW_INTERVALS: Final = 2
"""The distance between the water marks, in checkpoint intervals (L = 2K in the PBFT paper)."""
PROPOSED_INTERVALS: Final = 3
"""A leader waits while the entries above the stable checkpoint have this many intervals' bytes."""
ACCEPTED_INTERVALS: Final = 6
"""The others accept more, because a checkpoint may become stable at the leader first."""
BODY_BYTES_MAX: Final = BATCH_BYTES_MAX + MAX_ENVELOPE_BYTES + 65_536
"""The maximum size of a body. It must fit into a message."""


def window(record: EpochRecord) -> int:
    """The maximum number of entries above a stable checkpoint."""
    return WINDOW_INTERVALS * max(record.settings.checkpoint_interval, IN_FLIGHT_MAX)
