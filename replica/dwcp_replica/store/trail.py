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
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, TypeVar

from dwcp.wire import operations as wire
from dwcp.wire.audit import (
    ATTEMPTS,
    CHANGES,
    EXPIRED,
    OK,
    SITE_OWNER,
    Detail,
    Log,
    Request,
    TrailChange,
)
from dwcp.wire.codes import Code
from dwcp.wire.constants import AUDITED_KEYS_MAX, TRAIL_ROW_UNITS
from dwcp.wire.operations import reads_only
from dwcp.wire.records import EpochRecord
from dwcp.wire.sites import sites_of
from dwcp_replica.store.kv.mvcc import PUT_DONE
from dwcp_replica.store.kv.operations import OPERATIONS
from dwcp_replica.store.kv.tables import Tables
from dwcp_replica.store.layout import FROM_KEY, clamped
from dwcp_replica.store.trail_backlog import Backlogs
from dwcp_replica.store.trail_logs import Share
from dwcp_runtime.wire.volume import trail_bytes

_OWNER: Final = attrgetter("owner")

_Write = wire.PutRequest | wire.DeleteRangeRequest
_Result = TypeVar("_Result")


class Trail:
    """Writes the trail. trail_pages.py reads it."""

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
        changed = self._keys.changed
        users = self.users
        if result is PUT_DONE and not users:  # the usual case, and much faster
            changed[0].position = position
            self.noted.append(changed.pop())
            return
        if type(result) is wire.Deferred:
            return
        if type(operation) is wire.TxnRequest:
            rows = self._of_transaction(operation, result)
        else:
            rows = changed or self._without_effect_on_keys(operation, result)
        for change in rows:
            change.position = position
            if position <= len(users):
                change.user = users[position - 1]
            self.noted.append(change)
        changed.clear()

    def note_switch(self) -> TrailChange:
        """Note an order. The next epoch's record has its content, but no date and no revision."""
        self.noted.append(change := TrailChange(self._keys.revision, "switch"))
        return change

    def _of_transaction(self, txn: wire.TxnRequest, result: wire.Result) -> list[TrailChange]:
        if type(result) is wire.Failure:
            return self._of_refused_transaction(txn, result)
        assert type(result) is wire.TxnResponse, "a transaction has no other result"
        rows = list(self._keys.changed)
        for delete, response in _idle_deletes(txn, result):
            rows += self._without_effect_on_keys(delete, response)
        if not result.succeeded:
            for change in rows:
                change.detail = (Detail.COMPARISON_FAILED, "")
            if not rows and not reads_only(txn):
                rows.append(TrailChange(self._keys.revision, "txn", outcome="comparison_failed"))
        return rows

    def _of_refused_transaction(
        self, txn: wire.TxnRequest, failure: wire.Failure
    ) -> list[TrailChange]:
        """A row for each write that was asked for. One in any branch can cause the refusal."""
        writes = _writes(txn)
        rows = []
        for write in writes[:AUDITED_KEYS_MAX]:
            rows += self._without_effect_on_keys(write, failure)
        if rest := writes[AUDITED_KEYS_MAX:]:
            key, end = _interval_around(rest)
            rows.append(
                TrailChange(
                    self._keys.revision,
                    "txn",
                    key,
                    range_end=end,
                    count=len(rest),
                    outcome=_outcome(failure),
                )
            )
        for change in rows:
            change.detail = (Detail.TXN_REFUSED, "")
        # Otherwise a client without any rights could cause this work for free.
        self._keys.meter.charge(TRAIL_ROW_UNITS * len(rows))
        return rows

    def _without_effect_on_keys(
        self, operation: wire.Operation, result: wire.Result
    ) -> list[TrailChange]:
        audit = OPERATIONS[type(operation)].audit
        if audit is None or reads_only(operation):
            return []
        fields: dict[str, Any] = {"operation": operation.__struct_config__.tag}
        fields |= audit(operation, result)
        if type(result) is wire.Failure:
            fields["outcome"] = _outcome(result)
        return [TrailChange(self._keys.revision, **fields)]

    def _append(self, log: Log, request: Request, changes: list[TrailChange]) -> None:
        kind = log[0]
        if kind not in self._shares:
            self._shares[kind] = Share(self._records, kind, self._bytes_max[kind], self._current)
        self._shares[kind].append(log, request, changes)

    # --- reading ---------------------------------------------------------------------------------

    def backlogs(self) -> Backlogs:
        """A view for the metrics. It leaves the caches of the writer alone."""
        rooms_bytes: dict[Log, int] = {}
        for kind, bytes_max in enumerate(self._bytes_max):
            rooms_bytes |= Share(self._records, kind, bytes_max, self._current).rooms_bytes()
        return Backlogs(self._records, self._bytes_max, rooms_bytes)


def _expiry_names(owner: bytes) -> tuple[str, str]:
    """The site and the client in the name of the log for an owner's expired leases."""
    site = owner.removeprefix(SITE_OWNER) if owner.startswith(SITE_OWNER) else b""
    return site.decode(), EXPIRED + owner.decode()


def _outcome(failure: wire.Failure) -> str:
    # Only the code, because a machine's message may quote its command.
    return Code(failure.code).name.lower()


def _idle_deletes(
    txn: wire.TxnRequest, result: wire.TxnResponse
) -> Iterator[tuple[wire.Operation, wire.Result]]:
    """The deletes that a transaction ran, and that found no key."""
    branch = txn.success if result.succeeded else txn.failure
    for operation, response in zip(branch, result.responses, strict=True):
        if type(response) is wire.DeleteRangeResponse and not response.deleted:
            yield operation, response
        elif type(operation) is wire.TxnRequest and type(response) is wire.TxnResponse:
            yield from _idle_deletes(operation, response)


def _writes(txn: wire.TxnRequest) -> list[_Write]:
    """The puts and deletes in all branches of a transaction."""
    writes: list[_Write] = []
    for operation in txn.success + txn.failure:
        if type(operation) is wire.PutRequest or type(operation) is wire.DeleteRangeRequest:
            writes.append(operation)
        elif type(operation) is wire.TxnRequest:
            writes += _writes(operation)
    return writes


def _interval_around(writes: list[_Write]) -> tuple[bytes, bytes]:
    """The `key` and the `range_end` of an interval that has all keys of these writes."""
    keys = [write.key for write in writes]
    ends = [write.range_end for write in writes if type(write) is wire.DeleteRangeRequest]
    end = FROM_KEY if FROM_KEY in ends else max([max(keys) + b"\0", *ends])
    return clamped(min(keys)), clamped(end)
