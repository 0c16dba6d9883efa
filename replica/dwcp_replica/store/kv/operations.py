"""The table of operations: how each one is checked, executed, charged and audited.

The layers in keystore.py and the audit trail read this table. The messages are in
dwcp.wire.operations, which also says which of them only read, because clients need to know that.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, get_args

import msgspec

from dwcp.keys import document_key
from dwcp.wire import accounts, audit
from dwcp.wire import operations as wire
from dwcp.wire.audit import OK, Detail, TrailChange
from dwcp.wire.codes import Code
from dwcp.wire.constants import LAST_CHANGE_BYTES, LEASE_ID_BYTES
from dwcp.wire.documents import frontiers, names, strategies
from dwcp.wire.documents.operations import decode_operation
from dwcp.wire.operations import Failure, Result
from dwcp.wire.reasons import Reason
from dwcp.wire.reports import HandOverRequest
from dwcp_replica.store.failures import PERMISSION_DENIED
from dwcp_replica.store.kv import browse, txn
from dwcp_replica.store.kv.access import AccessRule, AccessTable, Caller
from dwcp_replica.store.kv.frontiers import documents_max
from dwcp_replica.store.kv.ranges import Ranges
from dwcp_replica.store.kv.tables import Tables
from dwcp_replica.store.layout import NO_CHANGE, clamped
from dwcp_replica.store.meter import WorkMeter

_by_keys = AccessTable.may_use_keys


def _admins(_table: AccessTable, caller: Caller, _operation: object) -> bool:
    return caller.rights.admin


def _auditors(_table: AccessTable, caller: Caller, _operation: object) -> bool:
    return caller.rights.audit


def _anyone(*_: object) -> bool:
    return True


@dataclass(frozen=True, slots=True)
class OperationRules:
    """Everything that the store knows about one kind of operation."""

    execute: Callable[[Tables, Any, int, bytes], Result] | None
    """Also gets the largest size of the answer, and the client. None if it concerns no `Tables`:
    then store.py or member_operations.py executes it, and only `audit` and `since` apply."""
    who: AccessRule = _admins
    check: Callable[[Any, WorkMeter], Failure | None] | None = None
    """Finds what is invalid in any state."""
    adds_data: bool = False
    """True if the quotas can refuse it."""
    despite_corrupt: bool = False
    """True if it runs during the CORRUPT alarm, as all reads do."""
    answer_bytes: Callable[[Tables, Any], int] = lambda _, result: txn.answer_bytes(result)
    """The size of a result. By default, that of its versions if a transaction can have it, or 0."""
    returns_settings: bool = False
    """True if the size is that of the result's encoding instead, which takes more work."""
    audit: Callable[[Any, Any], dict[str, Any]] | None = lambda *_: {}
    """Gets a write that has added nothing to `Mvcc.changed`, and its result. Returns fields of its
    `TrailChange`, without values, payloads or passwords. None if the trail leaves it out."""
    since: int = 1
    """The cluster version that added it. This is not checked inside transactions."""


# --- execution ------------------------------------------------------------------------------------


def _status(store: Tables, *_: object) -> Result:
    head = store.keys.head
    disks = store.disks.state
    return wire.StatusResponse(
        db_size=store.quota.size_bytes,
        quota_bytes=store.quota.quota_bytes,
        compact_revision=max(0, head.compacted),
        leases=head.leases,
        alarms=store.quota.alarms,
        file_bytes=disks.file_bytes,
        is_defragmenting=disks.defragmented < head.defragments,
        freed_revision=head.collected[0] - 1,
    )


def _alarm(store: Tables, request: wire.AlarmRequest, *_: object) -> Result:
    """Like etcd, answer with the alarms that were listed, raised or cleared."""
    head = store.keys.head
    active = head.alarms
    if request.action == "GET":
        return wire.AlarmResponse(tuple(one for one in active if request.alarm in ("NONE", one)))
    if request.alarm == "NONE":
        return Failure(Code.INVALID_ARGUMENT, Reason.ALARM_NOT_PROVIDED)
    if request.action == "ACTIVATE":
        head.raise_alarm(request.alarm)
        return wire.AlarmResponse((request.alarm,))
    head.clear_alarm(request.alarm)
    # Only the members' reports end an alarm that low disks have raised.
    is_cleared = request.alarm in active and request.alarm not in head.alarms
    return wire.AlarmResponse((request.alarm,) if is_cleared else ())


def _defragment(store: Tables, *_: object) -> Result:
    store.keys.head.ask_to_defragment()
    return wire.DefragmentResponse()


def _get_accounts(store: Tables, one: accounts.AccountsGetRequest, _: int, client: bytes) -> Result:
    return store.accounts.get(one, is_admin=not client or store.access.may_administer(client))


def _create_document(
    store: Tables, one: names.DocumentCreateRequest, _: int, client: bytes
) -> Result:
    store.note_document(one)
    if store.frontiers.agreed(one.document) is None:  # the result does not show this
        key = document_key(one.document)
        store.keys.changed.append(TrailChange(store.revision, "document_create", key))
    owner, owners = store.access.document_owner(client)
    count_max = documents_max(store.quota.quota_bytes) // owners
    return store.frontiers.create(one.document, owner, count_max)


def _edit_document(store: Tables, request: wire.DocumentRequest, _: int, client: bytes) -> Result:
    for data in request.operations:
        try:
            author = decode_operation(data).author
        except msgspec.DecodeError:
            continue  # it has no author, and the document engine drops it
        # A retired key can still sign a valid edit for an earlier epoch. No other client may bring
        # such an edit in. After a rotation, a client sends its own older edits by gossip.
        if author != client:
            return PERMISSION_DENIED
    store.note_document(request)
    return wire.DocumentResponse()


def _delete_document(store: Tables, one: names.DocumentDeleteRequest, *_: object) -> Result:
    store.note_document(one)
    return store.frontiers.delete(one.document)


# --- the audit trail ------------------------------------------------------------------------------


def _audit_delete(one: wire.DeleteRangeRequest, _: Result) -> dict[str, Any]:
    key = clamped(one.key)
    end = clamped(one.range_end)
    return {"operation": "delete", "key": key, "range_end": end, "outcome": NO_CHANGE}


def _audit_document(one: Any, result: Result) -> dict[str, Any]:
    was_deleted = type(result) is names.DocumentNames and result.names
    return {"key": document_key(one.document), "outcome": OK if was_deleted else NO_CHANGE}


def _audit_accounts(one: accounts.AccountsSetRequest, _: Result) -> dict[str, Any]:
    state = Detail.AUTH_ON if one.enabled else Detail.AUTH_OFF
    return {"detail": (state, one.summary)}


def _audit_alarm(request: wire.AlarmRequest, _: Result) -> dict[str, Any]:
    action = Detail.ACTIVATE if request.action == "ACTIVATE" else Detail.DEACTIVATE
    return {"detail": (action, request.alarm)}


# --- the table ------------------------------------------------------------------------------------

OPERATIONS: Final[dict[type, OperationRules]] = {
    # keys
    wire.PutRequest: OperationRules(
        lambda s, one, size, _: s.keys.check_put(one) or s.keys.put(one, size),
        _by_keys,
        txn.check_put,
        adds_data=True,
        audit=lambda one, _: {"key": clamped(one.key), "lease": one.lease},
    ),
    wire.RangeRequest: OperationRules(
        lambda s, one, size, _: Ranges(s.keys).read(one, size), _by_keys, txn.check_key
    ),
    wire.DeleteRangeRequest: OperationRules(
        lambda s, one, size, _: s.keys.delete_range(one, size),
        _by_keys,
        txn.check_key,
        audit=_audit_delete,
    ),
    wire.TxnRequest: OperationRules(  # the trail has its puts and deletes
        lambda s, one, size, _: s.transactions.execute(one, size),
        AccessTable.may_transact,
        txn.check_txn,
        adds_data=True,
        answer_bytes=lambda s, _: s.transactions.answer_bytes,
    ),
    wire.PageRequest: OperationRules(
        lambda s, one, *_: s.keys.check_range(one) or Ranges(s.keys).page(one),
        _by_keys,
        txn.check_key,
        answer_bytes=lambda _, page: len(page.kvs) + len(page.next_key),
    ),
    wire.ListRequest: OperationRules(
        lambda s, one, *_: browse.list_keys(s.keys, one),
        _by_keys,
        answer_bytes=lambda _, result: browse.list_bytes(result),
    ),
    wire.HistoryRequest: OperationRules(
        lambda s, one, *_: browse.history(s.keys, one),
        _by_keys,
        answer_bytes=lambda _, result: browse.history_bytes(result),
    ),
    wire.LastChangesRequest: OperationRules(
        lambda store, request, *_: browse.last_changes(store.keys, request),
        AccessTable.may_read_each,
        answer_bytes=lambda _, result: len(result.changes) * LAST_CHANGE_BYTES,
    ),
    wire.ChangesRequest: OperationRules(
        lambda store, request, *_: browse.list_changes(store.keys, request),
        _by_keys,
        answer_bytes=lambda _, page: sum(map(browse.change_bytes, page.changes)),
    ),
    # leases
    wire.LeaseGrantRequest: OperationRules(
        lambda s, one, _, client: s.leases.grant(one, s.access.of(client).owner),
        AccessTable.may_grant,
        adds_data=True,
        audit=lambda one, result: {"lease": one.id if type(result) is Failure else result.id},
    ),
    wire.LeaseRevokeRequest: OperationRules(
        lambda s, one, *_: s.leases.revoke(one),
        AccessTable.may_revoke,
        audit=lambda one, _: {"lease": one.id},
    ),
    wire.LeaseKeepAliveRequest: OperationRules(
        lambda s, one, *_: s.leases.keep_alive(one),
        AccessTable.may_renew,
        despite_corrupt=True,  # leases go on expiring
        audit=None,
    ),
    wire.LeaseTimeToLiveRequest: OperationRules(
        lambda s, one, *_: s.leases.time_to_live(one),
        AccessTable.may_see_lease,
        answer_bytes=lambda _, result: sum(map(len, result.keys)),
    ),
    wire.LeaseLeasesRequest: OperationRules(
        lambda s, *_: s.leases.list(),
        AccessTable.may_list_leases,
        answer_bytes=lambda _, result: len(result.leases) * LEASE_ID_BYTES,
    ),
    # maintenance
    wire.StatusRequest: OperationRules(_status, _anyone),
    wire.HashKVRequest: OperationRules(lambda s, one, *_: s.keys.hash(one)),
    wire.DefragmentRequest: OperationRules(_defragment),
    wire.CompactionRequest: OperationRules(
        lambda s, one, *_: s.keys.compact(one),
        audit=lambda one, _: {"detail": (Detail.BELOW_REVISION, one.revision)},
    ),
    wire.AlarmRequest: OperationRules(
        _alarm,
        despite_corrupt=True,
        audit=_audit_alarm,
    ),
    # the gateways' users
    accounts.AccountsSetRequest: OperationRules(
        lambda s, one, *_: s.accounts.set(one), audit=_audit_accounts
    ),
    accounts.AccountsGetRequest: OperationRules(_get_accounts, _anyone, returns_settings=True),
    # the audit trail. Archiving adds no rows, or an archive could never catch up.
    audit.TrailRequest: OperationRules(
        lambda store, request, *_: store.archives.pages.read(request),
        _auditors,
        returns_settings=True,
    ),
    audit.ArchiveListRequest: OperationRules(
        lambda store, request, *_: store.archives.find(request), _auditors, returns_settings=True
    ),
    audit.ArchivePrepareRequest: OperationRules(
        lambda store, request, _, client: store.archives.prepare(request, client),
        _auditors,
        despite_corrupt=True,  # refused writes go on filling the trail
        returns_settings=True,
        audit=None,
    ),
    audit.ArchiveCommitRequest: OperationRules(
        lambda store, request, _, client: store.archives.commit(request, client),
        _auditors,
        despite_corrupt=True,
        returns_settings=True,
        audit=None,
    ),
    audit.ArchiveForgetRequest: OperationRules(
        lambda store, request, _, client: store.archives.forget(request, client),
        _auditors,
        returns_settings=True,
        audit=lambda request, _: {"detail": (Detail.ARCHIVE, request.id.hex())},
    ),
    # documents
    wire.DocumentRequest: OperationRules(_edit_document, _by_keys, audit=None),
    names.DocumentCreateRequest: OperationRules(
        _create_document, _by_keys, returns_settings=True, audit=_audit_document
    ),
    names.DocumentDeleteRequest: OperationRules(
        _delete_document, _by_keys, returns_settings=True, audit=_audit_document
    ),
    names.DocumentListRequest: OperationRules(
        lambda s, one, _, client: s.frontiers.names(one, partial(s.access.may_list, client)),
        _anyone,
        returns_settings=True,
    ),
    frontiers.FrontierGetRequest: OperationRules(
        lambda s, one, *_: s.frontiers.get(one.document), _by_keys, returns_settings=True
    ),
    strategies.StrategiesSetRequest: OperationRules(lambda s, one, *_: s.strategies.set(one)),
    strategies.StrategiesGetRequest: OperationRules(
        lambda s, *_: s.strategies.get(), _anyone, returns_settings=True
    ),
    # outside the key-value store
    wire.Command: OperationRules(None),
    HandOverRequest: OperationRules(None),
    wire.OpenSession: OperationRules(None, audit=None),
    wire.CloseSession: OperationRules(None, audit=None),
    **dict.fromkeys(wire.MEMBER_KINDS, OperationRules(None, audit=None)),
}
assert OPERATIONS.keys() == set(get_args(wire.Operation)), "each operation has a row"
