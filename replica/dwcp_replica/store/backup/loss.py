"""What a restored backup may lack."""

from typing import NamedTuple


class Loss(NamedTuple):
    """One kind of missing data. A genesis records `reason` and `value`. `text` is for people."""

    reason: str
    value: int
    text: str
