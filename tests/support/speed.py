"""Limits on measured time, which only the nightly run checks."""

import os


def assert_fast(measured: float, limit: float, what: str) -> None:
    """Assert that a time, or a ratio of times, is below `limit`, if DWCP_ASSERT_SPEED is 1.

    A busy machine breaks any such limit. Where possible, assert a count or an order of events.
    """
    if os.environ.get("DWCP_ASSERT_SPEED") == "1":
        assert measured < limit, f"{what}: measured {measured:.3g}, the limit is {limit:.3g}"
