"""Tests measure times, and benchmarks/speed_limits.py compares them with limits.

A busy machine breaks any such limit, so no test fails because of one.
"""

import os
from typing import NamedTuple


class Measurement(NamedTuple):
    test: str
    what: str
    value: float


measurements: list[Measurement] = []


def record_speed(value: float, what: str) -> None:
    """Keep a time, or a ratio of times, that the running test has measured."""
    test = os.environ.get("PYTEST_CURRENT_TEST", "")
    measurements.append(Measurement(test, what, value))
