"""Chooses the first revision of a restored cluster.

The *revision* is the store's counter of writes. Clients remember revisions, so a restored cluster
must not reuse any. But the old cluster went on after the backup, and the same backup may have been
restored before. So the first revision comes from the clock. It grows by 50,000 each second, which
is several times faster than a cluster can write.

It must not grow much faster. Lua's JSON library keeps only 14 digits, so a longer revision would
make every compare-and-put of a Lua client fail.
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
"""`revision_at` reaches this in 2081. Higher ones are left for writes and for random steps."""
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
    # Our clock is wrong, or the clock of an earlier restore was. Take a random step, because a
    # fixed step would give two restores of one backup the same revisions.
    return floor + STEP_MIN + secrets.randbelow(STEP_SPREAD)
