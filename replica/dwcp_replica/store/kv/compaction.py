"""Automatic compaction: on a schedule, or else whenever the history is too large for the quota.

No member decides on a compaction. It follows from the state, the epoch's settings and the agreed
time, so all members compact at the same place in the log.

*By age.* The store notes its revision sixteen times per period (`KeyHead.marks`), and compacts up
to the newest mark that is a whole period old. *By revisions.* It compacts in steps of a sixteenth
of the revisions that it keeps. Both happen at the start of an entry, so an idle store waits for
its next one.

*For room.* A request that leaves too much history (quota.py) deletes at least as many bytes of the
oldest events as it has added. Compaction thus keeps up with any rate of writes, and deletes little
more than it must. If the history is too large for another reason, such as a smaller quota, each
entry deletes one slice. With a retention, this only speeds up the deletion of what the schedule or
a client has compacted.

Each entry also weighs a slice of a large delete (pending_deletes.py).
"""

from __future__ import annotations

from dwcp.wire.constants import (
    COMPACT_AHEAD_BYTES_MAX,
    COMPACT_AHEAD_PART,
    EVENTS_PER_SLICE,
    IDLE_EVENTS_PER_SLICE,
    RETENTION_MARKS_MAX,
    RETENTION_STEPS,
    SLICES_PER_REQUEST,
    URGENT_SLICES_MAX,
)
from dwcp.wire.records import Settings
from dwcp_replica.store.kv.mvcc import Mvcc
from dwcp_replica.store.kv.quota import Quota


class Compactor:
    """Compacts the history of `keys`."""

    def __init__(self, keys: Mvcc, quota: Quota, settings: Settings) -> None:
        self._keys = keys
        self._quota = quota
        self._settings = settings

    @property
    def has_work(self) -> bool:
        """True if there is something to delete, whether or not clients send requests."""
        keys = self._keys
        return keys.has_garbage or keys.records.has_work or self._needs_room

    def is_due(self, now_ms: int) -> bool:
        """True if `advance` would change something."""
        is_scheduled = self._scheduled(now_ms) > self._keys.head.compacted
        return is_scheduled or self._needs_mark(now_ms) or self.has_work

    def advance(self, now_ms: int, *, is_idle: bool) -> None:
        """Begin an entry: follow the schedule, weigh a slice of deleted keys, and delete events."""
        keys = self._keys
        head = self._keys.head
        for _ in range(URGENT_SLICES_MAX):
            keys.records.advance(is_short=not (is_idle or self._quota.is_nearly_full))
            if not (keys.records.has_work and self._quota.is_nearly_full):
                break
        if (revision := self._scheduled(now_ms)) > head.compacted:
            head.compact(revision)
        if self._needs_mark(now_ms):
            head.add_mark(now_ms)
        if self._needs_room and not keys.has_garbage:
            # The events of the compacted revision stay, and one deletion can have very many. A
            # full store gets no next revision from its clients, so it needs an empty one.
            if head.compacted == head.revision:
                head.end_revision()
            head.compact(keys.revision_that_frees(self._excess_bytes, EVENTS_PER_SLICE))
        keys.collect(IDLE_EVENTS_PER_SLICE if is_idle else EVENTS_PER_SLICE)

    def make_room(self) -> None:
        """End the request that `Quota.begin_request` began."""
        keys = self._keys
        quota = self._quota
        if (needed_bytes := min(quota.added_bytes, self._excess_bytes)) <= 0:
            return
        ahead_bytes = min(quota.history_bytes_max // COMPACT_AHEAD_PART, COMPACT_AHEAD_BYTES_MAX)
        goal_bytes = quota.history_bytes - needed_bytes - ahead_bytes
        for _ in range(SLICES_PER_REQUEST):
            if (left_bytes := quota.history_bytes - goal_bytes) <= 0:
                return
            if not keys.has_garbage:
                if quota.counts_history:
                    return
                # No empty revision here: clients count a request's revisions by its writes.
                if keys.head.compacted == keys.head.revision:
                    return
                keys.head.compact(keys.revision_that_frees(left_bytes, EVENTS_PER_SLICE))
            keys.collect(EVENTS_PER_SLICE)

    @property
    def _needs_room(self) -> bool:
        """True if the history is too large, and the store may compact more of it."""
        head = self._keys.head
        is_retained = self._quota.counts_history and head.compacted < head.revision
        return not is_retained and self._excess_bytes > 0

    @property
    def _excess_bytes(self) -> int:
        return self._quota.history_bytes - self._quota.history_bytes_max

    def _scheduled(self, now_ms: int) -> int:
        """The revision up to which the schedule compacts now, or -1."""
        head = self._keys.head
        revision = -1
        if keep_ms := self._settings.keep_ms:
            for stamp_ms, marked in head.marks:
                if now_ms - stamp_ms < keep_ms:
                    break
                revision = marked
        if keep := self._settings.keep_revisions:
            oldest = head.revision - keep
            if oldest - max(head.compacted, 1) > keep // RETENTION_STEPS:
                revision = max(revision, oldest)
        return revision

    def _needs_mark(self, now_ms: int) -> bool:
        head = self._keys.head
        keep_ms = self._settings.keep_ms
        if not keep_ms or len(head.marks) >= RETENTION_MARKS_MAX:
            return False
        if not head.marks:
            return head.revision > max(head.compacted, 1)
        stamp_ms, revision = head.marks[-1]
        return head.revision > revision and now_ms - stamp_ms >= keep_ms // RETENTION_STEPS
