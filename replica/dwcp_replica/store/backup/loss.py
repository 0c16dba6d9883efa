"""Describes data that may be missing after a restore, so that the user can be warned."""

from typing import NamedTuple


class Loss(NamedTuple):
    """One kind of missing data, such as documents that no member had.

    `reason` is a fixed word, and `value` is a count or a log index. The restored cluster keeps both
    in its founding record. `text` explains the loss to people.
    """

    reason: str
    value: int
    text: str
