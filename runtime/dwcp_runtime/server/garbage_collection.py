"""Tunes Python's garbage collector for programs that serve thousands of requests a second."""

from __future__ import annotations

import gc
from typing import Final

OBJECTS: Final = 50_000
"""A collection starts when the number of objects has grown by this much. The default is 700."""


def collect_rarely(objects: int = OBJECTS) -> None:
    """Exclude all existing objects from garbage collection, and collect less often.

    Reference counting frees almost every object. With Python's default thresholds, the search for
    reference cycles took a sixth of a gateway's processor time.
    """
    gc.freeze()
    gc.set_threshold(objects, 20, 20)
