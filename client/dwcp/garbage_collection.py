"""Python's garbage collector, for programs that answer thousands of requests a second."""

from __future__ import annotations

import gc
from typing import Final

OBJECTS: Final = 50_000
"""New objects, less those that were freed, between two collections; Python's default is 700."""


def collect_rarely(objects: int = OBJECTS) -> None:
    """Leave alone what was loaded so far, and look for cycles seldom.

    Almost everything is freed by its reference count. With Python's defaults, looking for the rest
    took a sixth of a gateway's processor time.
    """
    gc.freeze()
    gc.set_threshold(objects, 20, 20)
