"""Chooses the first revision of a restored cluster.

The old cluster went on after the backup, and the same backup may have been restored before. The
backup cannot say which revisions were used since, but the clock can: a restored cluster starts at
the number of microseconds since 1970, and no cluster makes a revision every microsecond.
"""

from __future__ import annotations

import secrets
import time
from typing import Final

EARLIEST_US: Final = 1_735_689_600 * 10**6
"""The start of 2025. A clock before that is wrong."""
LATEST_US: Final = 2**52
"""The year 2112. It leaves as many revisions again below 2^53, which JSON clients need."""
STEP_MIN: Final = 10**11
STEP_SPREAD: Final = 10**12


def first_revision(last: int, now_us: int | None = None) -> int:
    """A revision that no cluster has used, for a backup whose newest revision is `last`."""
    now_us = time.time_ns() // 1000 if now_us is None else now_us
    if max(last, EARLIEST_US) < now_us <= LATEST_US:
        return now_us
    # This clock is wrong, or that of an earlier restore was. A fixed step would give two restores
    # of one backup the same revisions.
    return max(last, EARLIEST_US) + STEP_MIN + secrets.randbelow(STEP_SPREAD)
