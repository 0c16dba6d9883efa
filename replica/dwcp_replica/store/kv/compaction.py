"""Deletes old versions of keys automatically, on a schedule or when they take too much space.

A *compaction* forbids reads below a revision at once. The history is then deleted in *slices*, so
that no log entry takes long. Compactions follow only from the state, the settings and the time in
the log, so all members compact at the same entry. There are three triggers:

- *Age.* The store notes its revision sixteen times per retention period (`KeyHead.marks`). It
  compacts up to the newest mark that is a whole period old.
- *Number of revisions.* The store compacts in steps of a sixteenth of the revisions that it keeps.
- *Space.* If a request leaves too much history (quota.py), the store deletes at least as many bytes
  as the request has added. So compaction keeps up with any rate of writes. If the history is too
  large for another reason, such as a smaller quota, each entry deletes one slice.

The first two are checked at the start of an entry, so an idle store waits for its next one. If the
user has chosen how much history to keep, a lack of space only speeds up the deletion of compacted
history.

Each entry also measures, or *weighs*, some keys of a large delete (pending_deletes.py).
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
            # A compaction keeps the events of its own revision, and one delete can have very many.
            # Freeing them needs a later revision. A full store refuses puts, so add an empty one.
            if head.compacted == head.revision:
                head.end_revision()
            head.compact(keys.revision_that_frees(self._excess_bytes, EVENTS_PER_SLICE))
        keys.collect(IDLE_EVENTS_PER_SLICE if is_idle else EVENTS_PER_SLICE)

    def make_room(self) -> None:
        """Free as much history as the last request has added, if the history is too large."""
        keys = self._keys
        quota = self._quota
        needed_bytes = min(quota.added_bytes, self._excess_bytes)
        if needed_bytes <= 0:
            return
        ahead_bytes = min(quota.history_bytes_max // COMPACT_AHEAD_PART, COMPACT_AHEAD_BYTES_MAX)
        goal_bytes = quota.history_bytes - needed_bytes - ahead_bytes
        for _ in range(SLICES_PER_REQUEST):
            if (left_bytes := quota.history_bytes - goal_bytes) <= 0:
                return
            if not keys.has_garbage:
                if quota.counts_history:
                    return
                # Unlike `advance`, do not add an empty revision. Clients compute the revision of
                # each operation by counting the request's writes.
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
