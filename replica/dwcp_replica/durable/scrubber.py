"""Finds records that the disk has changed, by comparing them with their hashes in the trie.

LMDB has no checksums, and the digest is computed only from what is written. Without this check, a
member would serve a changed value until a client overwrites it.
"""

from __future__ import annotations

import time
from contextlib import closing

from dwcp_replica.consensus.trie import FANOUT, child_place, entries_of, is_leaf, value_hash
from dwcp_replica.durable.lmdb_records import LmdbRecords


class Scrubber:
    """One pass over the committed records, in slices. The state may change between them."""

    def __init__(self, records: LmdbRecords) -> None:
        self.damaged: list[bytes] = []
        """The keys of the damaged records."""
        self._records = records
        self._places = [b""]

    @property
    def is_done(self) -> bool:
        """True when the pass is complete."""
        return not self._places

    def check(self, seconds: float) -> None:
        """Go on for about this long. Raises lmdb.Error if the file's structure is damaged."""
        until_s = time.monotonic() + seconds
        with closing(self._records.view()) as view:
            while self._places and time.monotonic() < until_s:
                place = self._places.pop()
                if (node := view.node(place)) is None:
                    continue
                if not is_leaf(node):
                    self._places += [child_place(place, nibble) for nibble in range(FANOUT)]
                    continue
                for entry in entries_of(node):
                    value = view.get(entry.key)
                    if value is None or value_hash(value) != entry.hash:
                        self.damaged.append(entry.key)
