"""The audit trail: who changed what, without values. It is part of the replicated state.

This module turns operations into rows, and chooses their log. trail_logs.py stores them. They are
written like keys, so a failed step undoes them too.

A row goes to the log of the client that signed the request. The user that a gateway names gets no
log, because any client can invent users. Nobody signs the expiry of a lease, so each owner of
leases has another log for that. It is not the owner's own log: other clients can attach keys to the
lease, and could then push out what the owner did.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from heapq import merge
from itertools import groupby, islice
from operator import attrgetter
from typing import Any, Final, TypeVar

from dwcp.wire import operations as wire
from dwcp.wire.audit import ATTEMPTS, CHANGES, OK, Log, Request, Row, TrailChange, row_order
from dwcp.wire.codes import Code
from dwcp.wire.operations import reads_only
from dwcp.wire.records import EpochRecord
from dwcp.wire.sites import sites_of
from dwcp_replica.store.kv.access import SITE_OWNER
from dwcp_replica.store.kv.mvcc import PUT_DONE
from dwcp_replica.store.kv.operations import OPERATIONS
from dwcp_replica.store.kv.tables import Tables
from dwcp_replica.store.trail_logs import Point, Share, read_logs, read_rows
from dwcp_runtime.wire.volume import trail_bytes

ATTEMPTED_KEYS_MAX: Final = 8
_OWNER: Final = attrgetter("owner")

_Result = TypeVar("_Result")


class Trail:
    """Writes and reads the trail."""

    def __init__(self, tables: Tables) -> None:
        self._keys = tables.keys
        self._records = tables.records
        self._access = tables.access
        self._shares: dict[int, Share] = {}
        """By kind. They are loaded for the first row, when no state transfer can be running."""
        self.users: Sequence[bytes] = ()
        """Those of the current step's envelope."""
        self.noted: list[TrailChange] = []
        """The rows of the latest step."""

    def enter(self, record: EpochRecord) -> None:
        """Use an epoch's clients and quota, after `Tables.enter`. This changes no state."""
        site_of = dict(sites.owners()) if (sites := sites_of(record)) else {}
        self.names = {
            client.key: (client.name, site_of.get(client.key, "")) for client in record.clients
        }
        self._current = {("", "")}  # the log of the switches
        for key, (name, site) in self.names.items():
            self._current.add((site, name))
            self._current.add(_expiry_names(self._access.of(key).owner))
        self._bytes_max = trail_bytes(record.settings.quota_bytes)
        self._shares.clear()

    # --- writing ---------------------------------------------------------------------------------

    def record(self, request: Request, step: Callable[[], _Result]) -> _Result:
        """Run a step, and store what it notes."""
        self.noted = []
        self.users = ()
        result = step()
        if not self.noted:
            return result
        attempts = [change for change in self.noted if change.outcome != OK]
        changes = self.noted
        if attempts:
            changes = [change for change in changes if change.outcome == OK]
            self._append((ATTEMPTS, request.site, request.client), request, attempts)
        if not request.client:
            for owner, owned in groupby(sorted(changes, key=_OWNER), _OWNER):
                site, name = _expiry_names(owner) if owner else ("", "")
                self._append((CHANGES, site, name), request, list(owned))
        elif changes:
            self._append((CHANGES, request.site, request.client), request, changes)
        return result

    def undone(self) -> None:
        """Reset the caches after a step of `record` was undone."""
        self._shares.clear()

    def note(self, position: int, operation: wire.Operation, result: wire.Result) -> None:
        """Take what the envelope's operation number `position` has just done."""
        changed, users = self._keys.changed, self.users
        if result is PUT_DONE and not users:  # the usual case, and much faster
            changed[0].position = position
            self.noted.append(changed.pop())
            return
        for change in changed or self._without_effect_on_keys(operation, result):
            change.position = position
            if type(result) is wire.TxnResponse and changed and not result.succeeded:
                change.detail = "comparison failed"
            if position <= len(users):
                change.user = users[position - 1]
            self.noted.append(change)
        changed.clear()

    def note_switch(self) -> TrailChange:
        """Note an order. The next epoch's record has its content, but no date and no revision."""
        self.noted.append(change := TrailChange(self._keys.revision, "switch"))
        return change

    def _without_effect_on_keys(
        self, operation: wire.Operation, result: wire.Result
    ) -> Iterator[TrailChange]:
        if type(result) is wire.Deferred:
            return
        for one in islice(_writes(operation), ATTEMPTED_KEYS_MAX):
            if (audit := OPERATIONS[type(one)].audit) is None:
                continue
            fields: dict[str, Any] = {"operation": one.__struct_config__.tag, **audit(one, result)}
            change = TrailChange(self._keys.revision, **fields)
            if type(result) is wire.Failure:
                # Only the code, because a machine's message may quote its command.
                change.outcome = Code(result.code).name.lower()
            elif type(result) is wire.TxnResponse and not result.succeeded:
                change.outcome = "comparison_failed"
            yield change

    def _append(self, log: Log, request: Request, changes: list[TrailChange]) -> None:
        kind = log[0]
        if kind not in self._shares:
            self._shares[kind] = Share(self._records, kind, self._bytes_max[kind], self._current)
        self._shares[kind].append(log, request, changes)

    # --- reading ---------------------------------------------------------------------------------

    def rows(self) -> Iterator[Row]:
        """All stored changes and attempts, in the order of their execution."""
        logs = read_logs(self._records).items()
        rows = (read_rows(self._records, log, extent.first) for log, extent in logs)
        return merge(*rows, key=row_order)

    def complete_after(self) -> dict[Log, Point]:
        """The newest dropped row of each log that has dropped any."""
        return {log: extent.lost for log, extent in read_logs(self._records).items() if extent.lost}


def _expiry_names(owner: bytes) -> tuple[str, str]:
    """The site and the client in the name of the log for an owner's expired leases."""
    site = owner.removeprefix(SITE_OWNER) if owner.startswith(SITE_OWNER) else b""
    return site.decode(), f"leases of {owner.decode()}"


def _writes(operation: wire.Operation) -> Iterator[wire.Operation]:
    """The puts and deletes in both branches of a transaction, or any other write itself."""
    if type(operation) is wire.TxnRequest:
        for one in operation.success + operation.failure:
            yield from _writes(one)
    elif not reads_only(operation):
        yield operation
