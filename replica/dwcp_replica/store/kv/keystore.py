"""The key-value store as one state machine: keys, transactions, leases, alarms and permissions.

It works like etcd, and keeps its state in any `Records`. Compactions and large deletes are spread
over many log entries, so no single entry takes long. Their progress is part of the replicated
state.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, assert_never, get_args

from msgspec import structs

from dwcp.wire.accounts import AccountsGetRequest, AccountsSetRequest
from dwcp.wire.codes import Code
from dwcp.wire.documents.frontiers import FrontierGetRequest
from dwcp.wire.documents.names import (
    DocumentCreateRequest,
    DocumentDeleteRequest,
    DocumentListRequest,
)
from dwcp.wire.documents.strategies import StrategiesGetRequest, StrategiesSetRequest
from dwcp.wire.operations import (
    AccessGetRequest,
    AccessSetRequest,
    AlarmRequest,
    AlarmResponse,
    CompactionRequest,
    Deferred,
    DefragmentRequest,
    DefragmentResponse,
    DeleteRangeRequest,
    DocumentRequest,
    DocumentResponse,
    Failure,
    HashKVRequest,
    HistoryRequest,
    HistoryResponse,
    KeyOperation,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    ListRequest,
    ListResponse,
    PageHash,
    PageRequest,
    PageResponse,
    PutRequest,
    RangeRequest,
    Result,
    StatusRequest,
    StatusResponse,
    TxnRequest,
    TxnResponse,
    reads_only,
)
from dwcp.wire.query import results_hash
from dwcp.wire.records import EpochRecord, Settings
from dwcp.wire.sites import Sites, sites_of
from dwcp_replica.store import failures
from dwcp_replica.store.kv.access import DOCUMENT_PREFIX, AccessTable
from dwcp_replica.store.kv.accounts import AccountTable
from dwcp_replica.store.kv.browse import browse, response_bytes
from dwcp_replica.store.kv.compaction import Compactor
from dwcp_replica.store.kv.disks import DiskTable
from dwcp_replica.store.kv.frontiers import FrontierTable, documents_max
from dwcp_replica.store.kv.head import KeyHead
from dwcp_replica.store.kv.leases import ID_OVERHEAD_BYTES, Leases
from dwcp_replica.store.kv.mvcc import PUT_DONE, AppendOnlyError, Mvcc
from dwcp_replica.store.kv.quota import Quota
from dwcp_replica.store.kv.strategies import StrategyTable
from dwcp_replica.store.kv.txn import Transactions, answer_bytes, check
from dwcp_replica.store.layout import KEY_HEAD, Change, decoder, encode
from dwcp_replica.store.meter import WRITE_UNITS, OverBudgetError
from dwcp_replica.store.records import BulkRecords
from dwcp_replica.store.sites.prefix_usage import Usage
from dwcp_replica.store.undo import UndoRecords

_ADDITIONS: Final = (PutRequest, TxnRequest, LeaseGrantRequest)
"""The operations that the quota can refuse."""
_SIZED_BY_ENCODING: Final = (
    AccessGetRequest,
    AccountsGetRequest,
    StrategiesGetRequest,
    FrontierGetRequest,
    DocumentCreateRequest,
    DocumentDeleteRequest,
    DocumentListRequest,
)
DocumentChange = DocumentRequest | DocumentCreateRequest | DocumentDeleteRequest
_DocumentOperation = (
    DocumentChange
    | DocumentListRequest
    | StrategiesSetRequest
    | StrategiesGetRequest
    | FrontierGetRequest
)
_LeaseOperation = (
    LeaseGrantRequest
    | LeaseRevokeRequest
    | LeaseKeepAliveRequest
    | LeaseTimeToLiveRequest
    | LeaseLeasesRequest
)
_DESPITE_CORRUPT: Final = (AlarmRequest, LeaseKeepAliveRequest)
"""Besides reads, as in etcd. Leases go on expiring, so their holders must be able to renew them."""
_SETTINGS_BYTES_PER_UNIT: Final = 64
"""Decoding and encoding this many bytes of settings is one unit of work."""

_decode_head = decoder(KeyHead)


@dataclass(frozen=True, slots=True)
class KeyLimits:
    """Limits of the store. All replicas must use the same values.

    `operation_budget`: the work that one operation may do, see meter.py.
    """

    leases: int = 131_072
    operation_budget: int = 150_000


class KeyStore:
    """The key-value store.

    Call `save` at the end of each entry: only `records` are part of the state.
    """

    def __init__(self, records: BulkRecords, limits: KeyLimits | None = None) -> None:
        limits = limits or KeyLimits()
        self._limits = limits
        data = records.get(KEY_HEAD)
        head = KeyHead() if data is None else _decode_head(data)
        self._records = UndoRecords(records, head.size_bytes, head.history_bytes)
        self.keys = Mvcc(self._records, head)
        self._usage = self.keys.records.usage
        self.set_settings(Settings())
        self.leases = Leases(self.keys, limits.leases)
        self._transactions = Transactions(self.keys)
        self.meter = self.keys.meter
        self.access = AccessTable(self._records, self.leases, self.meter)
        self._accounts = AccountTable(self._records)
        self.strategies = StrategyTable(self._records)
        self.frontiers = FrontierTable(self._records)
        self.disks = DiskTable(self._records)
        self.flush = self._records.flush
        self._saved = data
        self._documents: list[DocumentChange] = []
        self._marks: list[tuple[KeyHead, int, Usage]] = []

    def enter(self, record: EpochRecord) -> None:
        """Use an epoch's rules. This changes no state: members call it at different times."""
        sites = sites_of(record)
        self.leases.enter(record)
        self.set_settings(record.settings, sites)
        self.access.set_clients(frozenset(one.key for one in record.clients), record.clients, sites)

    def set_settings(self, settings: Settings, sites: Sites | None = None) -> None:
        """Use an epoch's quota, compactions and append-only prefixes. This changes no state."""
        self.keys.append_only = tuple(prefix.encode() for prefix in settings.append_only)
        self.quota = Quota(self.keys, self._records, settings.quota_bytes, sites)
        self.compactor = Compactor(self.keys, self.quota, settings)

    def mark(self) -> None:
        """Start changes that `keep` or `undo` must end. Marks nest."""
        self._records.mark()
        self._marks.append(
            (structs.replace(self.keys.head), len(self._documents), self._usage.state)
        )

    def keep(self) -> None:
        """Keep the changes since the last `mark`."""
        self._records.keep()
        self._marks.pop()

    def undo(self) -> None:
        """Undo the changes since the last `mark`. Every cache must be reset here."""
        head, documents, usage = self._marks.pop()
        self._usage.restore(usage)
        restored = self._records.undo()
        self.keys.undone(head, restored)
        del self._documents[documents:]
        if restored:
            self.access.forget()

    def take_documents(self) -> list[DocumentChange]:
        """Return the document operations executed since the last call.

        They are not part of the state.
        """
        taken, self._documents = self._documents, []
        return taken

    @property
    def revision(self) -> int:
        """The newest revision."""
        return self.keys.head.revision

    def begin_entry(self, stamp_ms: int) -> None:
        """Set the agreed time, and start to follow the policy of the entry's epoch."""
        self.leases.set_time(stamp_ms)
        if self.quota.sites is not None:
            self.quota.sites.begin_entry(stamp_ms)
        elif self._usage.state.prefixes:  # a single operator has restored the backup of sites
            self._usage.follow((), ())

    def is_due(self, stamp_ms: int) -> bool:
        """True if `advance` has more to do than to set the time."""
        return self.compactor.is_due(stamp_ms) or self.keys.head.full != self.quota.is_full

    def advance(self, stamp_ms: int, *, is_idle: bool = False) -> None:
        """Begin an entry: set the agreed time, compact, and raise or clear NOSPACE.

        `is_idle` means that the entry has no requests.
        """
        self.leases.set_time(stamp_ms)
        self.compactor.advance(stamp_ms, is_idle=is_idle)
        self.quota.update_alarm()

    def save(self) -> None:
        """End an entry."""
        self._usage.save()
        self.keys.head.set_sizes(self._records.size_bytes, self._records.history_bytes)
        data = encode(self.keys.head)
        if data != self._saved:
            self._records.set(KEY_HEAD, data)
            self._saved = data

    def execute(
        self,
        operation: KeyOperation,
        answer_bytes_max: int,
        client: bytes = b"",
        budget: int | None = None,
    ) -> tuple[Result, int]:
        """Execute one operation completely. After a Failure or an exception, nothing has changed.

        Returns its result, and the result's size within the envelope's answer.

        Without a `client`, permissions are not checked. `budget` replaces the usual budget, and
        also applies to deletions.
        """
        usual = budget is None
        self.meter.start(self._limits.operation_budget if budget is None else budget, exempts=usual)
        try:
            if type(operation) is RangeRequest:  # the usual read has nothing to undo
                return self._metered(operation, answer_bytes_max, client)
            return self._all_or_nothing(operation, answer_bytes_max, client)
        except OverBudgetError:
            return failures.OVER_BUDGET, 0
        except AppendOnlyError as error:
            return error.failure, 0
        finally:
            self.meter.stop()

    def _all_or_nothing(
        self, operation: KeyOperation, answer_bytes_max: int, client: bytes
    ) -> tuple[Result, int]:
        weighed_bytes, usage = self.keys.records.weighed_bytes, self._usage.state
        self.mark()
        try:
            result, size_bytes = self._metered(operation, answer_bytes_max, client)
            if type(result) is not Failure:
                if self.quota.is_far_away or not (
                    refusal := self._check_quota(operation, client, weighed_bytes, usage)
                ):
                    self.keep()
                    return result, size_bytes
                result = refusal
        except Exception:
            self.undo()
            raise
        full = self.keys.head.full
        self.undo()
        if result is failures.NO_SPACE:
            self.quota.refuse(full=full)
        return result, 0

    def _check_quota(
        self, operation: KeyOperation, client: bytes, weighed_bytes: int, usage: Usage
    ) -> Failure | Deferred | None:
        """Check the quota after an operation. `weighed_bytes` and `usage` are from before it.

        Reads that skip the log come here too, and must change neither the alarm nor the usage.
        """
        quota, (added_bytes, history_bytes) = self.quota, self._records.added_bytes
        if added_bytes < history_bytes + self.keys.records.weighed_bytes - weighed_bytes:
            quota.update_alarm()  # the data has shrunk
        elif type(operation) in _ADDITIONS and added_bytes > 0 and not quota.admit():
            return failures.NO_SPACE
        if quota.sites and self._usage.state is not usage and type(operation) in _ADDITIONS:
            return quota.sites.admit(client, usage, added_bytes)
        return None

    def _metered(
        self, operation: KeyOperation, answer_bytes_max: int, client: bytes
    ) -> tuple[Result, int]:
        result: Result | None = check(operation, self.meter)
        if result is None and client:
            result = self.access.refusal(client, operation)
        if "CORRUPT" in self.keys.head.raised and not isinstance(operation, _DESPITE_CORRUPT):
            result = result if reads_only(operation) else failures.CORRUPT
        if result is None:
            result = self._EXECUTORS[type(operation)](self, operation, answer_bytes_max, client)
            self.keys.end_revision()
        if result is PUT_DONE:
            return result, 0
        if type(result) is TxnResponse:
            size_bytes = self._transactions.answer_bytes
        else:
            result, size_bytes = self._sized(operation, result, answer_bytes_max)
        if size_bytes:
            self.meter.charge(0, written_bytes=size_bytes)
        return result, size_bytes

    def _sized(
        self, operation: KeyOperation, result: Result, answer_bytes_max: int
    ) -> tuple[Result, int]:
        size_bytes = answer_bytes(result)
        if type(operation) in _SIZED_BY_ENCODING:
            # Settings can be large. Unmetered, an envelope of such reads could exceed the size of a
            # frame.
            size_bytes = len(encode(result))
            self.meter.charge(size_bytes // _SETTINGS_BYTES_PER_UNIT)
            if size_bytes > answer_bytes_max:
                return failures.ANSWER_TOO_LARGE, 0
        elif type(result) is PageResponse:
            size_bytes = len(result.kvs) + len(result.next_key)
            if isinstance(operation, PageRequest) and operation.hash_only:
                result = PageHash(results_hash(encode((result,))))
        elif type(result) is ListResponse or type(result) is HistoryResponse:
            size_bytes = response_bytes(result)
        elif type(result) is LeaseTimeToLiveResponse:
            size_bytes = sum(map(len, result.keys))
        elif type(result) is LeaseLeasesResponse:
            size_bytes = len(result.leases) * ID_OVERHEAD_BYTES
        return result, size_bytes

    def _defragment(self) -> DefragmentResponse:
        self.keys.head.ask_to_defragment()
        return DefragmentResponse()

    def _get_accounts(self, request: AccountsGetRequest, _size: int, client: bytes) -> Result:
        is_admin = not client or self.access.may_administer(client)
        return self._accounts.get(request, is_admin=is_admin)

    def _execute_document(self, operation: _DocumentOperation, _size: int, client: bytes) -> Result:
        if isinstance(operation, DocumentChange):
            self._documents.append(operation)
        match operation:
            case DocumentCreateRequest(document):
                if self.frontiers.agreed(document) is None:  # the result does not show this
                    key = DOCUMENT_PREFIX + document.encode()
                    self.keys.changed.append(Change(self.revision, "document_create", key))
                owner, owners = self.access.document_owner(client)
                count_max = documents_max(self.quota.quota_bytes) // owners
                return self.frontiers.create(document, owner, count_max)
            case DocumentDeleteRequest(document):
                return self.frontiers.delete(document)
            case DocumentListRequest():
                return self.frontiers.names(operation, partial(self.access.may_list, client))
            case DocumentRequest():
                return DocumentResponse()
            case StrategiesSetRequest():
                return self.strategies.set(operation)
            case StrategiesGetRequest():
                return self.strategies.get()
            case FrontierGetRequest(document):
                return self.frontiers.get(document)
            case _:
                assert_never(operation)

    def _execute_lease(
        self, operation: _LeaseOperation, answer_bytes_max: int, client: bytes
    ) -> Result:
        self.meter.charge(WRITE_UNITS)
        match operation:
            case LeaseGrantRequest():
                return self.leases.grant(operation, self.access.lease_owner(client))
            case LeaseRevokeRequest():
                with self.meter.exempt():
                    return self.leases.revoke(operation)
            case LeaseKeepAliveRequest():
                return self.leases.keep_alive(operation)
            case LeaseTimeToLiveRequest():
                return self.leases.time_to_live(operation, answer_bytes_max)
            case LeaseLeasesRequest():
                self.meter.charge(self.keys.head.leases)
                return self.leases.list(answer_bytes_max)
            case _:
                assert_never(operation)

    def _status(self) -> StatusResponse:
        head, disks = self.keys.head, self.disks.state
        return StatusResponse(
            db_size=self.quota.size_bytes,
            quota_bytes=self.quota.quota_bytes,
            compact_revision=max(0, head.compacted),
            leases=head.leases,
            alarms=self.quota.alarms,
            file_bytes=disks.file_bytes,
            is_defragmenting=disks.defragmented < head.defragments,
            freed_revision=head.collected[0] - 1,
        )

    def _alarm(self, request: AlarmRequest) -> AlarmResponse | Failure:
        """Like etcd, answer with the alarms that were listed, raised or cleared."""
        head = self.keys.head
        active = head.alarms
        if request.action == "GET":
            wanted = request.alarm
            return AlarmResponse(tuple(a for a in active if wanted in ("NONE", a)))
        if request.alarm == "NONE":
            return Failure(
                Code.INVALID_ARGUMENT, "the alarm type is missing: use NOSPACE or CORRUPT"
            )
        if request.action == "ACTIVATE":
            head.raise_alarm(request.alarm)
            return AlarmResponse((request.alarm,))
        head.clear_alarm(request.alarm)
        # Only the members' reports end an alarm that low disks have raised.
        is_cleared = request.alarm in active and request.alarm not in head.alarms
        return AlarmResponse((request.alarm,) if is_cleared else ())

    _EXECUTORS: Final[dict[type, Callable[[KeyStore, Any, int, bytes], Result]]] = {
        PutRequest: lambda self, one, size, _: self.keys.check_put(one) or self.keys.put(one, size),
        RangeRequest: lambda self, one, size, _: self.keys.range(one, size),
        DeleteRangeRequest: lambda self, one, size, _: self.keys.delete_range(one, size),
        TxnRequest: lambda self, one, size, _: self._transactions.execute(one, size),
        PageRequest: lambda self, one, *_: self.keys.check_range(one) or self.keys.ranges.page(one),
        ListRequest: lambda self, one, size, _: browse(self.keys, one, size),
        HistoryRequest: lambda self, one, size, _: browse(self.keys, one, size),
        CompactionRequest: lambda self, one, *_: self.keys.compact(one),
        HashKVRequest: lambda self, one, *_: self.keys.hash(one),
        StatusRequest: lambda self, *_: self._status(),
        AlarmRequest: lambda self, one, *_: self._alarm(one),
        DefragmentRequest: lambda self, *_: self._defragment(),
        AccessSetRequest: lambda self, one, *_: self.access.set(one),
        AccessGetRequest: lambda self, one, *_: self.access.get(one),
        AccountsSetRequest: lambda self, one, *_: self._accounts.set(one),
        AccountsGetRequest: _get_accounts,
        **dict.fromkeys(get_args(_DocumentOperation), _execute_document),
        **dict.fromkeys(get_args(_LeaseOperation), _execute_lease),
    }
    """What executes each kind of operation, given the largest size of its answer and the client."""
    assert _EXECUTORS.keys() == set(get_args(KeyOperation)), "each operation has its function"
