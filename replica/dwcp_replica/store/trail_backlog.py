"""Tells how close an archive of the audit trail is to losing rows, for the metrics.

A busy trail is always full, mostly of rows that are archived. A log drops its oldest rows first, so
it loses an unarchived one when these fill its *room*: the size up to which other logs make way for
it. With many clients, that is only a small part of the share.

The room shrinks quickly while many logs grow into an empty share. So the unarchived bytes of all
logs are also compared with the share, and the higher ratio counts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from dwcp.wire.audit import Log, TrailPosition
from dwcp_replica.store.records import ReadableRecords
from dwcp_replica.store.trail_logs import read_block, read_logs
from dwcp_replica.store.trail_pages import cursors_in


class Backlog(NamedTuple):
    """How much of their room the unarchived rows fill, and whether any were dropped."""

    ratio: float
    has_lost_rows: bool


class Backlogs:
    """The trail as it is now. `shares_bytes` has the share of each kind."""

    def __init__(
        self, records: ReadableRecords, shares_bytes: Sequence[int], rooms_bytes: Mapping[Log, int]
    ) -> None:
        self._shares_bytes = shares_bytes
        self._rooms_bytes = rooms_bytes
        self._logs = read_logs(records)
        self._ends = {
            log: extent.last + len(read_block(records, log, extent.last))
            for log, extent in self._logs.items()
        }

    def after(self, position: TrailPosition) -> Backlog:
        """The backlog of an archive that has the rows up to this position."""
        log_ratio = 0.0
        share_ratios = [0.0] * len(self._shares_bytes)
        has_lost_rows = False
        for log, cursor in cursors_in(self._logs, position).items():
            kind, _, _ = log
            first = self._logs[log].first
            has_lost_rows |= cursor.offset < first
            if unarchived_bytes := self._ends[log] - max(cursor.offset, first):
                log_ratio = max(log_ratio, unarchived_bytes / self._rooms_bytes[log])
                share_ratios[kind] += unarchived_bytes / self._shares_bytes[kind]
        return Backlog(max(log_ratio, *share_ratios), has_lost_rows)
