"""The quota: how large the store is, and when it refuses writes.

The *size* counts every record as it is stored (`layout.record_bytes`), and the state of a user's
machine. It has two parts:

- *History* is what a compaction can delete: events, tombstones, and the records that a large delete
  has left in place. It may take three quarters of the space that the data leaves free. Beyond that,
  the store compacts itself (compaction.py). So by default, history never causes a refused write.
- *Data* is the rest. If it would exceed 15/16 of the quota, the store raises the alarm NOSPACE. The
  last sixteenth keeps some history for watches. The alarm ends when the data is down to 14/16.

The user can set a *retention*, which says how much history to keep. Then the store never compacts
to make room. The history counts like data, as in etcd, and the alarm ends after a compaction.

A full store refuses only puts, new leases, and commands that enlarge a user's machine. A deletion
needs no room, because each key's size includes its tombstone. Sessions, settings and the votes of
members have small limits of their own.

If several organizations (*sites*) run the cluster, the size of the data raises no alarm, because
one site could then stop the writes of all. Each prefix has a quota instead, and each site has a
share of the history (site_quota.py).
"""

from __future__ import annotations

from msgspec import structs

from dwcp.wire.constants import (
    FULL_SIXTEENTHS,
    HISTORY_ROOM_PART,
    HISTORY_SIXTEENTHS,
    QUOTA_EXCESS_BYTES,
    RECOVERED_SIXTEENTHS,
    SIXTEENTHS,
)
from dwcp.wire.operations import Failure
from dwcp.wire.records import Settings
from dwcp.wire.rights import MACHINE_KEY
from dwcp.wire.sites import Sites
from dwcp.wire.status import StoreView
from dwcp_replica.store import failures
from dwcp_replica.store.kv.head import KeyHead
from dwcp_replica.store.kv.mvcc import Mvcc
from dwcp_replica.store.meter import UNLIMITED
from dwcp_replica.store.sites.site_quota import SiteQuota
from dwcp_replica.store.undo import UndoRecords


class Quota:
    """The size of the store, compared with `quota_bytes`. Its lasting state is in the KeyHead."""

    def __init__(
        self, keys: Mvcc, records: UndoRecords, settings: Settings, sites: Sites | None
    ) -> None:
        self.sites = None if sites is None else SiteQuota(keys, sites, settings.keep_ms)
        self._keys = keys
        self._records = records
        self.quota_bytes = settings.quota_bytes
        self._has_retention = settings.has_retention
        self.counts_history = settings.has_retention and sites is None
        """True if the history can fill the store, and must not be compacted for room."""
        self._start_bytes = 0
        self._safe_bytes = -1 if sites else self._used_bytes_max(is_full=False)

    def begin_request(self) -> None:
        """Note the size before a request."""
        self._start_bytes = self.size_bytes

    @property
    def added_bytes(self) -> int:
        """How much the current request has added to the size."""
        return self.size_bytes - self._start_bytes

    @property
    def head(self) -> KeyHead:
        """The counters and alarms. An undo replaces this object."""
        return self._keys.head

    @property
    def size_bytes(self) -> int:
        """Data and history."""
        return self._records.size_bytes + self.head.machine_bytes

    @property
    def history_bytes(self) -> int:
        """The part of the size that a compaction can delete."""
        return self._records.history_bytes + self._keys.records.weighed_bytes

    @property
    def replaced_bytes(self) -> int:
        """The total size that was added to the history since this state was loaded."""
        return self._records.replaced_bytes

    @property
    def data_bytes(self) -> int:
        """The size without the history."""
        return self.size_bytes - self.history_bytes

    @property
    def retained_bytes(self) -> int:
        """The history that counts towards a full store."""
        return self.history_bytes if self.counts_history else 0

    @property
    def _used_bytes(self) -> int:
        return self.size_bytes if self.counts_history else self.data_bytes

    @property
    def _is_short_of_room(self) -> bool:
        if self.counts_history:
            return self.head.full or self.head.disks_low
        # With sites and a retention, do not shrink the history. The sites' write rates assume that
        # it can use all of its room.
        return self.head.disks_low and not self._has_retention

    @property
    def history_bytes_max(self) -> int:
        """Beyond this size, the store deletes all history that no retention protects."""
        left_bytes = 0 if self._is_short_of_room else self.quota_bytes - self.data_bytes
        room_bytes = max(left_bytes, self.quota_bytes // HISTORY_ROOM_PART)
        return room_bytes * HISTORY_SIXTEENTHS // SIXTEENTHS

    @property
    def free_bytes(self) -> int:
        """How much writes can add before `admit` may refuse one."""
        for_data = self._used_bytes_max(is_full=False) - self._used_bytes
        # After the quota was lowered, the history needs a while to shrink. Writes go on meanwhile.
        size_bytes_max = max(self.quota_bytes, self._start_bytes) + QUOTA_EXCESS_BYTES
        return min(for_data, size_bytes_max - self.size_bytes)

    def is_far_away(self) -> bool:
        """True if the store is below its limit and has no alarm, so other checks can be skipped."""
        head = self._keys.head
        size_bytes = self._records.size_bytes + head.machine_bytes
        return size_bytes <= self._safe_bytes and not (head.full or head.disks_low or head.raised)

    @property
    def is_full(self) -> bool:
        """Whether the store's own NOSPACE alarm should be raised."""
        return self._used_bytes > self._used_bytes_max(is_full=self.head.full)

    @property
    def is_nearly_full(self) -> bool:
        """True if the data is too large to end the alarm."""
        return self.data_bytes > self._used_bytes_max(is_full=True)

    def update_alarm(self) -> None:
        """Raise or clear the store's own NOSPACE alarm."""
        self.head.set_full(full=self.is_full)

    def admit(self) -> bool:
        """Whether the write that was just made may stay. If not, the caller must undo it.

        This raises NOSPACE if the data is too large. After the undo, call `refuse`.
        """
        self.update_alarm()
        return not self.head.refuses_writes() and self.free_bytes >= 0

    def refuse(self, *, full: bool) -> None:
        """Keep the alarm that an undone write has raised, unless the store is far from full.

        One very large write must not stop the writes of others.
        """
        self.head.set_full(full=full)
        self.update_alarm()

    def resize_machine(self, added_bytes: int) -> Failure | None:
        """Count a command of a user's machine. After a Failure, the caller must undo it."""
        before_bytes = self.head.machine_bytes
        self.head.set_machine_size(before_bytes + added_bytes)
        failure = None if self.admit() else failures.NO_SPACE
        if failure is None and self.sites is not None:
            failure = self.sites.overflow(MACHINE_KEY)
        if failure is None or added_bytes <= 0:
            return None
        self.head.set_machine_size(before_bytes)
        self.refuse(full=self.head.full)
        return failure

    @property
    def alarms(self) -> tuple[str, ...]:
        """The alarms under the current quota, which may have changed since the last log entry."""
        return structs.replace(self.head, full=self.is_full).alarms

    def view(self) -> StoreView:
        """The figures for a member's status."""
        return StoreView(
            size_bytes=self.size_bytes,
            data_bytes=self.data_bytes,
            quota_bytes=self.quota_bytes,
            full="NOSPACE" in self.alarms,
            compact_revision=max(0, self.head.compacted),
            corrupt="CORRUPT" in self.alarms,
            retained_bytes=self.retained_bytes,
        )

    def _used_bytes_max(self, *, is_full: bool) -> int:
        if self.sites is not None:
            return UNLIMITED
        share = RECOVERED_SIXTEENTHS if is_full else FULL_SIXTEENTHS
        return self.quota_bytes * share // SIXTEENTHS
