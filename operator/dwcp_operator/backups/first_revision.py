"""Chooses the first revision of a restored cluster.

The old cluster went on after the backup, and the same backup may have been restored before. The
backup cannot say which revisions were used since, but the clock can: a restored cluster starts at
a number that grows by 50,000 each second, which is several times what a cluster can sustain.

The number cannot grow much faster. Lua's JSON keeps 14 digits, so with a longer revision, every
compare-and-put from Lua would fail.
"""

from __future__ import annotations

import secrets
import time
from typing import Final

REVISIONS_PER_S: Final = 50_000
EARLIEST_S: Final = 1_735_689_600
"""The start of 2025. A clock before that is wrong."""
EARLIEST_REVISION: Final = 10**12
"""Far above the revisions of a cluster that was never restored."""
LATEST_REVISION: Final = 9 * 10**13
"""The clock reaches this in 2081. The rest is left for writes, and for the steps below."""
STEP_MIN: Final = 86_400 * REVISIONS_PER_S
STEP_SPREAD: Final = 10 * STEP_MIN


def revision_at(time_s: float) -> int:
    """The first revision of a cluster that is restored at this Unix time."""
    return EARLIEST_REVISION + int((time_s - EARLIEST_S) * REVISIONS_PER_S)


def first_revision(last: int, proposed: int | None = None) -> int:
    """A revision that no cluster has used, for a backup whose newest revision is `last`.

    `proposed` replaces this machine's clock, so that sites can start at the same revision.
    """
    if proposed is None:
        proposed = revision_at(time.time())
    floor = max(last, EARLIEST_REVISION)
    if floor < proposed <= LATEST_REVISION:
        return proposed
    # This clock is wrong, or that of an earlier restore was. A fixed step would give two restores
    # of one backup the same revisions.
    return floor + STEP_MIN + secrets.randbelow(STEP_SPREAD)
