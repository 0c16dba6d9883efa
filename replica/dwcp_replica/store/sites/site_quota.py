"""The quotas of a cluster of sites: one for each prefix, and a rate of writes for each site.

All keys share one history, and a compaction cuts it for everybody. So a site that could write at
any rate could cancel the others' watches. The store compacts for room only above three quarters of
its quota (quota.py). What the prefixes and the leases leave of that is shared out among the sites.
A site may add half of its share at once, and the other half in each window. So the history of
one window fits. A deletion is free: it only turns data into history.

The window is the policy's retention, and at least SITE_WINDOW_MS. A site that writes too much thus
stops only its own writes. They wait if the window is short, and are refused if it is longer.
"""

from __future__ import annotations

from dwcp.wire.constants import SITE_BURST_PART, SITE_WINDOW_MS, SITES_SIXTEENTHS, SIXTEENTHS
from dwcp.wire.operations import Deferred, Failure
from dwcp.wire.rights import MACHINE_KEY
from dwcp.wire.sites import Sites
from dwcp_replica.store import failures
from dwcp_replica.store.kv.mvcc import Mvcc
from dwcp_replica.store.sites.prefix_usage import Usage


class SiteQuota:
    """The limits of one epoch. Their lasting state is the Usage."""

    def __init__(self, keys: Mvcc, sites: Sites, keep_ms: int) -> None:
        self._window_ms = max(SITE_WINDOW_MS, keep_ms)
        self._keys = keys
        self._usage = keys.records.usage
        self._quotas = {one.prefix.encode(): one.quota_bytes for one in sites.policy.prefixes}
        self._site_of = {key: site.encode() for key, site in sites.owners()}
        self._sites = set(self._site_of.values())
        sites_bytes = sites.policy.quota_bytes * SITES_SIXTEENTHS // SIXTEENTHS
        room_bytes = sites_bytes - sum(self._quotas.values())
        self._burst_bytes = room_bytes // len(sites.lists) // SITE_BURST_PART
        self._stamp_ms = 0

    def begin_entry(self, stamp_ms: int) -> None:
        """Bring the state in line with the policy."""
        self._stamp_ms = stamp_ms
        self._usage.follow(self._quotas, self._sites)
        for alarm in self._keys.head.raised:  # no administrator is left who could clear them
            self._keys.head.clear_alarm(alarm)

    def view(self) -> dict[str, tuple[int, int]]:
        """The size and the quota of each prefix that the log has reached."""
        known = sorted(self._quotas.keys() & self._usage.state.prefixes.keys())
        return {one.decode(): (self._size_bytes(one), self._quotas[one]) for one in known}

    def overflow(self, key: bytes) -> Failure | None:
        """The failure if this key's prefix is above its quota, or None."""
        prefix = self._usage.prefix_of(key)
        if prefix is None or self._size_bytes(prefix) <= self._quotas[prefix]:
            return None
        return failures.prefix_full(prefix.decode(), self._quotas[prefix])

    def admit(self, client: bytes, before: Usage, added_bytes: int) -> Failure | Deferred | None:
        """Count the write that was just made. After any result, the caller must undo it."""
        for prefix, use in self._usage.state.prefixes.items():
            old = before.prefixes[prefix]
            has_grown = (use.grown_bytes, use.counted_bytes) > (old.grown_bytes, old.counted_bytes)
            if has_grown and (failure := self.overflow(prefix)):
                return failure
        if added_bytes > self._burst_bytes:
            return failures.OVER_BUDGET
        if added_bytes > max(0, self._burst_bytes - self._written_bytes(client)):
            return Deferred() if self._window_ms == SITE_WINDOW_MS else failures.HISTORY_SHARE_USED
        if added_bytes > 0:
            size_bytes = self._written_bytes(client) + added_bytes
            self._usage.set_written(self._site_of[client], size_bytes, self._stamp_ms)
        return None

    def _written_bytes(self, client: bytes) -> int:
        size_bytes, stamp_ms = self._usage.state.written[self._site_of[client]]
        regained_bytes = (self._stamp_ms - stamp_ms) * self._burst_bytes // self._window_ms
        return max(0, size_bytes - regained_bytes)

    def _size_bytes(self, prefix: bytes) -> int:
        machine_bytes = self._keys.head.machine_bytes if MACHINE_KEY.startswith(prefix) else 0
        return self._usage.state.prefixes[prefix].size_bytes + machine_bytes
