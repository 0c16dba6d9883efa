"""Limits on measured time, which are checked only while no other test runs."""

import os

markers: set[str] = set()
"""Those of the running test."""


def assert_fast(measured: float, limit: float, what: str) -> None:
    """Assert that a time, or a ratio of times, is below `limit`, if DWCP_ASSERT_SPEED is 1.

    A busy machine breaks any such limit. Where possible, assert a count or an order of events.
    """
    assert markers & {"timed", "kube"}, "mark this test as `timed`, or no run checks its limit"
    if os.environ.get("DWCP_ASSERT_SPEED") == "1":
        assert measured < limit, f"{what}: measured {measured:.3g}, the limit is {limit:.3g}"
