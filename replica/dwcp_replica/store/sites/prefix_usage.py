"""How large the keys of each prefix of the sites' policy are, and how fast each site writes.

A key counts with its Live record and its attachment to a lease. The keys of a large delete count
until they are weighed (pending_deletes.py), as they do for the whole store.

A new prefix may have any number of keys already. So each log entry counts a slice of them, and a
write changes the sum only if the count has passed its key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec import Struct

from dwcp_replica.store.layout import (
    ATTACHED,
    LIVE,
    USAGE,
    Live,
    after,
    decoder,
    encode,
    record_bytes,
    signed,
)
from dwcp_replica.store.records import WritableRecords


class Use(Struct, frozen=True, array_like=True):
    """The size of a prefix's keys below `next_key`, or of all if that is None.

    `grown_bytes` is what writes have added during the count.
    """

    counted_bytes: int
    next_key: bytes | None
    grown_bytes: int = 0

    @property
    def size_bytes(self) -> int:
        """The size of all keys. During the count, they have at least this size."""
        return max(self.counted_bytes, self.grown_bytes)


class Usage(Struct, frozen=True, array_like=True):
    """The replicated state. It is replaced and never modified, so an undo can go back to it.

    `written` has, by site, the bytes that it has recently written as of an agreed time.
    """

    prefixes: dict[bytes, Use] = {}
    written: dict[bytes, tuple[int, int]] = {}


_decode = decoder(Usage)
_decode_live = decoder(Live)


class PrefixUsage:
    """Keeps the Usage. Without sites it is empty, and has no record."""

    def __init__(self, records: WritableRecords) -> None:
        self._records = records
        data = records.get(USAGE)
        self.state = self._saved = Usage() if data is None else _decode(data)

    def save(self) -> None:
        """Write the record."""
        if self.state is not self._saved:
            self._records.set(USAGE, encode(self.state))
            self._saved = self.state

    def restore(self, state: Usage) -> None:
        """Undo changes by going back to an earlier `state`."""
        self.state = state

    def follow(self, prefixes: Iterable[bytes], sites: Iterable[bytes]) -> None:
        """Start to count new prefixes, and forget former prefixes and sites."""
        before = self.state
        state = Usage(
            {one: before.prefixes.get(one) or Use(0, one) for one in sorted(prefixes)},
            {one: before.written.get(one, (0, 0)) for one in sorted(sites)},
        )
        if state != before:
            self.state = state

    def prefix_of(self, key: bytes) -> bytes | None:
        """The prefix of a key, or None. Prefixes do not overlap."""
        return next(filter(key.startswith, self.state.prefixes), None)

    def change(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        """Count that a key's Live record is replaced."""
        if (prefix := self.prefix_of(key)) is None:
            return
        use = self.state.prefixes[prefix]
        added_bytes = _weight(key, new) - _weight(key, old)
        if use.next_key is None:
            self._set(prefix, Use(use.counted_bytes + added_bytes, None))
        else:
            counted_bytes = use.counted_bytes + (added_bytes if key < use.next_key else 0)
            self._set(prefix, Use(counted_bytes, use.next_key, use.grown_bytes + added_bytes))

    def set_written(self, site: bytes, size_bytes: int, stamp_ms: int) -> None:
        """Note how much a site has recently written."""
        self.state = Usage(self.state.prefixes, self.state.written | {site: (size_bytes, stamp_ms)})

    @property
    def uncounted(self) -> dict[bytes, bytes]:
        """The prefixes that are being counted, each with its next key."""
        uses = self.state.prefixes.items()
        return {prefix: use.next_key for prefix, use in uses if use.next_key is not None}

    def count(self, is_weighed: Callable[[bytes], bool], slice_bytes: int) -> None:
        """Count one slice. The prefixes share it, so that none can hold up the others."""
        uncounted = self.uncounted
        for prefix, start in uncounted.items():
            use = self.state.prefixes[prefix]
            left_bytes = slice_bytes // len(uncounted)
            counted_bytes = use.counted_bytes
            for record_key, data in self._records.scan(LIVE + start, after(LIVE + prefix)):
                key = record_key[len(LIVE) :]
                if left_bytes <= 0:
                    self._set(prefix, Use(counted_bytes, key, use.grown_bytes))
                    break
                left_bytes -= (size_bytes := _weight(key, data))
                counted_bytes += 0 if is_weighed(key) else size_bytes
            else:
                self._set(prefix, Use(counted_bytes, None))

    def _set(self, prefix: bytes, use: Use) -> None:
        self.state = Usage(self.state.prefixes | {prefix: use}, self.state.written)


def _weight(key: bytes, live: bytes | None) -> int:
    size_bytes = record_bytes(LIVE + key, live)
    if live is not None and (lease := _decode_live(live).now.lease):
        size_bytes += record_bytes(ATTACHED + signed(lease) + key, b"")
    return size_bytes
