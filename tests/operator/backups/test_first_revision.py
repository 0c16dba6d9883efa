"""No two clusters that come from the same backups use the same revision."""

from __future__ import annotations

import pytest

from dwcp_operator.backups.first_revision import first_revision

NOW_US = 1_800_000_000 * 10**6
HOUR_US = 3600 * 10**6
WRITES = 100_000 * 3600
"""More than a cluster can write in an hour."""


def test_each_restore_starts_above_everything_before_it() -> None:
    newer = first_revision(9_000_000, NOW_US)
    older = first_revision(5, NOW_US + HOUR_US)
    again = first_revision(5, NOW_US + 2 * HOUR_US)
    of_restored = first_revision(newer + 10, NOW_US + 3 * HOUR_US)
    assert 9_000_000 + WRITES < newer < older - WRITES
    assert older + WRITES < again < of_restored - WRITES < 2**52


@pytest.mark.parametrize("last", [5, NOW_US + 24 * HOUR_US])
@pytest.mark.parametrize("now_us", [0, 10**9, 2**53, 2**62])
def test_a_wrong_clock_still_gives_a_new_revision_that_json_can_hold(
    last: int, now_us: int
) -> None:
    first, second = first_revision(last, now_us), first_revision(last, now_us)
    assert first != second
    assert last + WRITES < min(first, second) < max(first, second) < 2**52


def test_a_restore_after_one_with_a_fast_clock_still_jumps_ahead() -> None:
    last = NOW_US + 24 * HOUR_US
    assert first_revision(last, NOW_US) > last + WRITES
