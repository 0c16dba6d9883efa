"""Transactions: comparisons choose one of two branches, which is executed completely or not at all.

All changes get the same revision. The steps are those of etcd:

1. Check the request itself, including the branches that will not be executed.
2. Choose the branches. All comparisons see the store as it was before the outermost transaction.
3. Check whether the chosen puts and reads are possible.
4. Execute them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from operator import eq, gt, lt, ne
from typing import Any, Final

import msgspec

from dwcp.wire.operations import (
    MAX_KEY_BYTES,
    MAX_TXN_OPERATIONS,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    Failure,
    Operation,
    PageRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnOperation,
    TxnRequest,
    TxnResponse,
    TxnResult,
)
from dwcp_replica.store import failures
from dwcp_replica.store.kv.mvcc import Mvcc
from dwcp_replica.store.layout import FROM_KEY, Version, stored_bytes
from dwcp_replica.store.meter import Meter

_COMPARISONS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "EQUAL": eq,
    "GREATER": gt,
    "LESS": lt,
    "NOT_EQUAL": ne,
}
_ON_RANGES: Final = (RangeRequest, PageRequest, DeleteRangeRequest)
_ABSENT: Final = Version(create_revision=0, mod_revision=0, version=0, value=b"", lease=0)


# --- checks of the request ------------------------------------------------------------------------


def check(operation: Operation, meter: Meter | None = None) -> Failure | None:
    """Check whether an operation is valid, independently of the state. Returns None if it is.

    Raises OverBudgetError.
    """
    if type(operation) is PutRequest:
        return _check_put(operation)
    if isinstance(operation, _ON_RANGES):
        return None if operation.key else failures.KEY_NOT_PROVIDED
    if type(operation) is not TxnRequest:
        return None
    if (failure := _check_counts(operation, MAX_TXN_OPERATIONS)) is not None:
        return failure
    meter = meter or Meter()
    is_valid = _writes_once(operation.success, meter) and _writes_once(operation.failure, meter)
    return None if is_valid else failures.DUPLICATE_KEY


def _check_put(request: PutRequest) -> Failure | None:
    if not request.key:
        return failures.KEY_NOT_PROVIDED
    if len(request.key) > MAX_KEY_BYTES:
        return failures.KEY_TOO_LONG
    if request.ignore_value and request.value:
        return failures.VALUE_PROVIDED
    if request.ignore_lease and request.lease:
        return failures.LEASE_PROVIDED
    return None


def _check_counts(request: TxnRequest, operations_max: int) -> Failure | None:
    """Check the number of operations.

    A nested transaction can use what the outer ones have left.
    """
    count = max(len(request.compare), len(request.success), len(request.failure))
    if count > operations_max:
        return failures.TOO_MANY_OPERATIONS
    for comparison in request.compare:
        if not comparison.key:
            return failures.KEY_NOT_PROVIDED
    for operation in (*request.success, *request.failure):
        if isinstance(operation, TxnRequest):
            failure = _check_counts(operation, operations_max - count)
        else:
            failure = check(operation)
        if failure is not None:
            return failure
    return None


class _Touched:
    """The keys that a branch writes, and the intervals that it deletes."""

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self.puts: set[bytes] = set()
        self.deletes: list[tuple[bytes, bytes]] = []

    def add_puts(self, keys: set[bytes]) -> bool:
        """Add written keys. False if one of them is already written or deleted.

        As in etcd, open-ended deletions are not considered.
        """
        self._meter.charge(1 + (len(keys) + len(self.deletes) if keys else 0) // 4)
        if not keys.isdisjoint(self.puts):
            return False
        self.puts |= keys
        if not keys or not self.deletes:
            return True
        ordered = sorted(keys)  # nested transactions can hold too many keys to compare all pairs
        return all(
            bisect_left(ordered, low) >= bisect_left(ordered, high) for low, high in self.deletes
        )


def _writes_once(branch: tuple[TxnOperation, ...], meter: Meter) -> bool:
    is_simple = not branch or (len(branch) == 1 and type(branch[0]) is not TxnRequest)
    return is_simple or _touched(branch, meter) is not None


def _touched(branch: tuple[TxnOperation, ...], meter: Meter) -> _Touched | None:
    """The changes of a branch, or None if it writes a key twice or both writes and deletes it.

    Only one branch of a nested transaction is executed, so both may write the same key. As in etcd,
    one case is not detected: a put in a nested transaction and a deletion in a later one.
    """
    changes = _Touched(meter)
    for operation in branch:
        if isinstance(operation, DeleteRangeRequest):
            changes.deletes.append(_interval(operation))
    for operation in branch:
        if not isinstance(operation, TxnRequest):
            continue
        inner = [_touched(operation.success, meter), _touched(operation.failure, meter)]
        puts: set[bytes] = set()
        for side in inner:
            if side is None:
                return None
            puts |= side.puts
        if not changes.add_puts(puts):
            return None
        changes.deletes += [pair for side in inner if side is not None for pair in side.deletes]
    own = [operation.key for operation in branch if isinstance(operation, PutRequest)]
    return changes if len(set(own)) == len(own) and changes.add_puts(set(own)) else None


def _interval(request: DeleteRangeRequest) -> tuple[bytes, bytes]:
    if request.range_end == FROM_KEY:
        return b"", b""
    return request.key, request.range_end or request.key + b"\0"


# --- execution ------------------------------------------------------------------------------------


class _Chosen(msgspec.Struct, frozen=True):
    """The chosen branch of a transaction, with the chosen branches of its nested ones."""

    succeeded: bool
    steps: tuple[TxnOperation | _Chosen, ...]

    def flat(self) -> Iterator[PutRequest | RangeRequest | DeleteRangeRequest]:
        """All operations in order."""
        for step in self.steps:
            if isinstance(step, _Chosen):
                yield from step.flat()
            elif not isinstance(step, TxnRequest):
                yield step


class Transactions:
    """Executes transactions."""

    def __init__(self, keys: Mvcc) -> None:
        self._keys = keys
        self._left_bytes = 0

    def execute(self, request: TxnRequest, answer_bytes_max: int) -> TxnResponse | Failure:
        """Execute a checked transaction. After a Failure, the caller must undo its changes."""
        chosen = self._choose(request)
        self._left_bytes = answer_bytes_max
        return self._check(list(chosen.flat())) or self._run(chosen)

    def _check(
        self, operations: list[PutRequest | RangeRequest | DeleteRangeRequest]
    ) -> Failure | None:
        for one in operations:
            if type(one) is PutRequest and (failure := self._keys.check_put(one)):
                return failure
            if type(one) is RangeRequest:
                # unlike a range by itself, etcd doesn't take a negative revision for the newest
                if one.revision < min(0, self._keys.head.compacted):
                    return failures.COMPACTED
                if failure := self._keys.check_range(one):
                    return failure
        return None

    def _choose(self, request: TxnRequest) -> _Chosen:
        succeeded = all(map(self._holds, request.compare))
        branch = request.success if succeeded else request.failure
        steps: list[TxnOperation | _Chosen] = []
        # a plain loop needs one stack frame less for each level than a comprehension
        for operation in branch:
            if isinstance(operation, TxnRequest):
                steps.append(self._choose(operation))
            else:
                steps.append(operation)
        return _Chosen(succeeded, tuple(steps))

    def _holds(self, comparison: Compare) -> bool:
        versions = self._keys.newest(comparison.key, comparison.range_end)
        outcomes = [_compare(comparison, version) for version in versions]
        if not outcomes:
            return comparison.target != "VALUE" and _compare(comparison, _ABSENT)
        return all(outcomes)

    def _run(self, chosen: _Chosen) -> TxnResponse | Failure:
        results: list[TxnResult] = []
        for step in chosen.steps:
            result = self._run(step) if isinstance(step, _Chosen) else self._run_one(step)
            if isinstance(result, Failure):
                return result
            results.append(result)
        return TxnResponse(chosen.succeeded, tuple(results))

    def _run_one(self, operation: TxnOperation) -> TxnResult | Failure:
        self._keys.meter.charge(1)
        result: TxnResult | Failure
        if isinstance(operation, PutRequest):
            result = self._keys.put(operation, self._left_bytes)
        elif isinstance(operation, RangeRequest):
            result = self._keys.range(operation, self._left_bytes)
        else:
            assert isinstance(operation, DeleteRangeRequest), "nested branches are chosen"
            result = self._keys.delete_range(operation, self._left_bytes)
        self._left_bytes -= answer_bytes(result)
        return result


def answer_bytes(result: object) -> int:
    """The size of a key operation's result, as it counts towards the envelope's answer."""
    if type(result) is PutResponse:
        return 0 if result.prev_kv is None else stored_bytes(result.prev_kv)
    if type(result) is RangeResponse:
        return sum(map(stored_bytes, result.kvs))
    if type(result) is DeleteRangeResponse:
        return sum(map(stored_bytes, result.prev_kvs))
    return sum(map(answer_bytes, result.responses)) if type(result) is TxnResponse else 0


def _compare(comparison: Compare, version: Version) -> bool:
    compare = _COMPARISONS[comparison.result]
    match comparison.target:
        case "VERSION":
            return compare(version.version, comparison.version)
        case "CREATE":
            return compare(version.create_revision, comparison.create_revision)
        case "MOD":
            return compare(version.mod_revision, comparison.mod_revision)
        case "VALUE":
            return compare(version.value, comparison.value)
        case "LEASE":
            return compare(version.lease, comparison.lease)
