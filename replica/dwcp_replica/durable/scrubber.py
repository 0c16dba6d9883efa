"""Finds records that the disk has changed, by comparing each range with its hash in the digest.

LMDB has no checksums, and the digest is computed only from what is written. Without this check, a
member would serve a changed value until a client overwrites it.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from contextlib import closing

from dwcp_replica.consensus.state_ranges import listing_hash, listing_of
from dwcp_replica.durable.lmdb_records import LmdbRecords
from dwcp_runtime.wire.state import StateRange


class Scrubber:
    """One pass over the committed records, in slices. The state may change between them."""

    def __init__(self, records: LmdbRecords) -> None:
        self.damaged: list[StateRange] = []
        """The ranges whose records or listing are damaged."""
        self._records = records
        self._next: bytes | None = b""

    @property
    def is_done(self) -> bool:
        """True when the pass is complete."""
        return self._next is None

    def check(self, seconds: float) -> None:
        """Go on for about this long. Raises lmdb.Error if the file's structure is damaged."""
        until_s = time.monotonic() + seconds
        with closing(self._records.view()) as view:
            ranges = view.table().ranges
            while self._next is not None and time.monotonic() < until_s:
                range_ = ranges[bisect_right(ranges, self._next, key=lambda one: one.low) - 1]
                actual = listing_of(view.records_in(range_))
                if actual != view.listing(range_) or listing_hash(actual) != range_.listing:
                    self.damaged.append(range_)
                self._next = range_.high
