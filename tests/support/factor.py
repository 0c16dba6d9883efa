"""DWCP_TEST_FACTOR multiplies the counts of all randomized tests, and their time limits."""

import os

FACTOR = int(os.environ.get("DWCP_TEST_FACTOR", "1"))
if FACTOR < 1:
    raise ValueError("DWCP_TEST_FACTOR must be 1 or more")


def scaled(count: int) -> int:
    """The number of examples, seeds or rounds in this run, given that of an ordinary run."""
    return count * FACTOR
