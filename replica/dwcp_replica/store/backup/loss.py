"""Describes data that may be missing after a restore, so that the user can be warned."""

from typing import NamedTuple


class Loss(NamedTuple):
    """One kind of missing data, such as documents that no member had.

    `reason` is a fixed identifier, and `value` is a count or a log index. Both are stored in the
    genesis of the restored cluster. `text` is the explanation for the user.
    """

    reason: str
    value: int
    text: str
