"""The key-value store as one state machine: keys, transactions, leases, alarms and permissions.

It works like etcd, and keeps its state in any `Records`. Compactions and large deletes are spread
over many log entries, so no single entry takes long. Their progress is part of the replicated
state.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Final, assert_never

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
    Operation,
    PageHash,
    PageRequest,
    PageResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    Result,
    StatusRequest,
    StatusResponse,
    TxnRequest,
    TxnResponse,
)
from dwcp.wire.query import results_hash
from dwcp.wire.records import EpochRecord, Settings
from dwcp.wire.sites import Sites, sites_of
from dwcp_replica.store import failures
from dwcp_replica.store.kv.access import GRANTS_PER_UNIT, AccessTable
from dwcp_replica.store.kv.accounts import AccountTable
from dwcp_replica.store.kv.browse import browse, response_bytes
from dwcp_replica.store.kv.compaction import Compactor
from dwcp_replica.store.kv.disks import DiskTable
from dwcp_replica.store.kv.frontiers import FrontierTable, documents_max
from dwcp_replica.store.kv.head import KeyHead
from dwcp_replica.store.kv.leases import ID_OVERHEAD_BYTES, Leases
from dwcp_replica.store.kv.mvcc import Mvcc
from dwcp_replica.store.kv.quota import Quota
from dwcp_replica.store.kv.strategies import StrategyTable
from dwcp_replica.store.kv.txn import Transactions, answer_bytes, check
from dwcp_replica.store.layout import KEY_HEAD, decoder, encode
from dwcp_replica.store.meter import UNLIMITED, WRITE_UNITS, OverBudgetError
from dwcp_replica.store.records import Records
from dwcp_replica.store.sites.prefix_usage import Usage
from dwcp_replica.store.undo import UndoRecords

_ADDITIONS: Final = (PutRequest, TxnRequest, LeaseGrantRequest)
"""The operations that the quota can refuse."""
_PUT_RESULTS: Final = (PutResponse, TxnResponse)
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
_DESPITE_CORRUPT: Final = (
    AlarmRequest,
    StatusRequest,
    AccessGetRequest,
    AccountsGetRequest,
    LeaseKeepAliveRequest,
    LeaseTimeToLiveRequest,
)
"""A gateway checks the caller's rights before it clears the alarm. Leases go on expiring, so their
holders must be able to renew them."""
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

    def __init__(self, records: Records, limits: KeyLimits | None = None) -> None:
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
        """Use an epoch's quota and schedule of compactions. This changes no state."""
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

    def put_run(
        self, operations: Sequence[Operation], start: int, client: bytes, budget: int = UNLIMITED
    ) -> int:
        """Execute the plain puts from `operations[start]` on, faster than `execute`.

        Returns their number. Together they cost at most `budget`. An exception undoes them all.

        Each gives an empty PutResponse, which does not count towards the size of the answer.
        """
        entry = self.access.of(client)
        if entry is not None and len(entry.grants) >= GRANTS_PER_UNIT:
            return 0  # checking the permissions is work that the run does not count
        run: Iterable[Operation] = map(operations.__getitem__, range(start, len(operations)))
        if entry is not None:
            run = takewhile(lambda one: self._may_put(client, one), run)
        budget = min(budget, self._limits.operation_budget)
        free_bytes = self.quota.free_bytes
        if (sites := self.quota.sites) is not None:
            first, size_bytes = operations[start], self.quota.size_bytes
            prefix = self._usage.prefix_of(first.key) if type(first) is PutRequest else None
            if prefix is None:
                return 0
            run = takewhile(lambda one: type(one) is PutRequest and one.key.startswith(prefix), run)
            free_bytes = min(free_bytes, sites.free_bytes(client, prefix))
        self.mark()
        try:
            done = self.keys.put_run(run, free_bytes, budget)
            if sites is not None:
                sites.charge(client, self.quota.size_bytes - size_bytes)
        except Exception:
            self.undo()
            raise
        self.keep()
        return done

    def _may_put(self, client: bytes, operation: Operation) -> bool:
        if type(operation) is not PutRequest or operation.lease:
            return False
        return self.access.refusal(client, operation) is None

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
        finally:
            self.meter.stop()

    def _all_or_nothing(
        self, operation: KeyOperation, answer_bytes_max: int, client: bytes
    ) -> tuple[Result, int]:
        before = self.quota.data_bytes, self.quota.size_bytes
        sites, usage = self.quota.sites, self._usage.state
        self.mark()
        try:
            result, size_bytes = self._metered(operation, answer_bytes_max, client)
            if type(result) is not Failure and self._is_refused(operation, *before):
                result, size_bytes = failures.NO_SPACE, 0
            # Reads that skip the log come here too. They leave the usage as it is.
            if sites and self._usage.state is not usage and type(result) in _PUT_RESULTS:
                refusal = sites.admit(client, usage, self.quota.size_bytes - before[1])
                if refusal is not None:
                    result, size_bytes = refusal, 0
        except Exception:
            self.undo()
            raise
        if type(result) is Failure or type(result) is Deferred:
            full = self.keys.head.full
            self.undo()
            if result is failures.NO_SPACE:
                self.quota.refuse(full=full)
        else:
            self.keep()
        return result, size_bytes

    def _is_refused(self, operation: KeyOperation, data_bytes: int, size_bytes: int) -> bool:
        """Check the quota after an operation. The sizes are those from before it."""
        quota = self.quota
        if quota.data_bytes < data_bytes:
            quota.update_alarm()
            return False
        # Reads that skip the log come here too, and must not change the alarm.
        return type(operation) in _ADDITIONS and quota.size_bytes > size_bytes and not quota.admit()

    def _metered(
        self, operation: KeyOperation, answer_bytes_max: int, client: bytes
    ) -> tuple[Result, int]:
        result: Result | None = check(operation, self.meter)
        if result is None and client:
            result = self.access.refusal(client, operation)
        if "CORRUPT" in self.keys.head.raised and not isinstance(operation, _DESPITE_CORRUPT):
            result = failures.CORRUPT
        if result is None:
            result = self._execute(operation, answer_bytes_max, client)
            self.keys.end_revision()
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
        else:
            size_bytes = answer_bytes(result)
        if size_bytes:
            self.meter.charge(0, written_bytes=size_bytes)
        return result, size_bytes

    def _execute(self, operation: KeyOperation, answer_bytes_max: int, client: bytes) -> Result:
        if isinstance(operation, RangeRequest):  # the usual ones first, because patterns are slow
            return self.keys.range(operation, answer_bytes_max)
        if isinstance(operation, TxnRequest):
            return self._transactions.execute(operation, answer_bytes_max)
        if isinstance(operation, _DocumentOperation):
            return self._execute_document(operation, client)
        match operation:
            case PutRequest():
                failure = self.keys.check_put(operation)
                return failure or self.keys.put(operation, answer_bytes_max)
            case DeleteRangeRequest():
                return self.keys.delete_range(operation, answer_bytes_max)
            case PageRequest():
                return self.keys.check_range(operation) or self.keys.ranges.page(operation)
            case ListRequest() | HistoryRequest():
                return browse(self.keys, operation, answer_bytes_max)
            case CompactionRequest():
                return self.keys.compact(operation)
            case HashKVRequest():
                return self.keys.hash(operation)
            case StatusRequest() | AlarmRequest() | DefragmentRequest():
                return self._execute_maintenance(operation)
            case (
                AccessSetRequest()
                | AccessGetRequest()
                | AccountsSetRequest()
                | AccountsGetRequest()
            ):
                return self._execute_access(operation, client)
            case _:
                return self._execute_lease(operation, answer_bytes_max, client)

    def _execute_maintenance(
        self, operation: StatusRequest | AlarmRequest | DefragmentRequest
    ) -> Result:
        match operation:
            case StatusRequest():
                return self._status()
            case AlarmRequest():
                return self._alarm(operation)
            case DefragmentRequest():
                self.keys.head.ask_to_defragment()
                return DefragmentResponse()
            case _:
                assert_never(operation)

    def _execute_access(
        self,
        operation: AccessSetRequest | AccessGetRequest | AccountsSetRequest | AccountsGetRequest,
        client: bytes,
    ) -> Result:
        match operation:
            case AccessSetRequest():
                return self.access.set(operation)
            case AccessGetRequest():
                return self.access.get(operation)
            case AccountsSetRequest():
                return self._accounts.set(operation)
            case AccountsGetRequest():
                is_admin = not client or self.access.may_administer(client)
                return self._accounts.get(operation, is_admin=is_admin)
            case _:
                assert_never(operation)

    def _execute_document(self, operation: _DocumentOperation, client: bytes) -> Result:
        if isinstance(operation, DocumentChange):
            self._documents.append(operation)
        match operation:
            case DocumentCreateRequest(document):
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
        self,
        operation: LeaseGrantRequest
        | LeaseRevokeRequest
        | LeaseKeepAliveRequest
        | LeaseTimeToLiveRequest
        | LeaseLeasesRequest,
        answer_bytes_max: int,
        client: bytes,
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
