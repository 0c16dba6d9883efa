"""Executes the operations of the key-value store, each inside the same layers.

    all or nothing > the quotas of sites > the store's quota > checks and rights > metered execution

As with etcd's appliers, a layer knows its rule and no operation: it reads the operation's row in
operations.py. The layers are put together once, so an operation passes only those that concern it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, get_args

from dwcp.wire.constants import SETTINGS_BYTES_PER_UNIT
from dwcp.wire.operations import READ_KINDS, Deferred, Failure, KeyOperation, Result, reads_only
from dwcp_replica.store import failures
from dwcp_replica.store.kv.mvcc import PUT_DONE, AppendOnlyError
from dwcp_replica.store.kv.operations import OPERATIONS, OperationRules
from dwcp_replica.store.kv.tables import Tables
from dwcp_replica.store.layout import encode
from dwcp_replica.store.meter import OverBudgetError

_Answer = tuple[Result, int]
_Applier = Callable[[Tables, Any, int, bytes], _Answer]
"""Gets the operation, the largest size of its answer, and the client."""


class KeyStore(Tables):
    """The key-value store. It works like etcd."""

    def execute(
        self,
        operation: KeyOperation,
        bytes_max: int,
        client: bytes = b"",
        budget: int | None = None,
    ) -> _Answer:
        """Execute one operation completely. After a Failure or an exception, nothing has changed.

        Returns its result, and the result's size within the envelope's answer: at most `bytes_max`.

        Without a `client`, permissions are not checked. `budget` replaces the usual budget, and
        also applies to deletions.
        """
        usual = budget is None
        appliers = _APPLIERS if self.quota.sites is None else _SITE_APPLIERS
        self.meter.start(self._limits.operation_budget if budget is None else budget, exempts=usual)
        try:
            return appliers[type(operation)](self, operation, bytes_max, client)
        except OverBudgetError:
            return failures.OVER_BUDGET, 0
        except AppendOnlyError as error:
            return error.failure, 0
        finally:
            self.meter.stop()


def _layered(kind: type, *, has_sites: bool) -> _Applier:
    rules = OPERATIONS[kind]
    applier = _with_checks(rules, _metered(rules))
    if kind in READ_KINDS:
        return applier
    applier = _with_quota(rules, applier)
    return _all_or_nothing(_with_sites(applier) if has_sites and rules.adds_data else applier)


def _all_or_nothing(inner: _Applier) -> _Applier:
    """Undo an operation that fails, so that the other layers can refuse it after it has run."""

    def apply(store: Tables, operation: Any, bytes_max: int, client: bytes) -> _Answer:
        store.mark()
        try:
            result, _ = answer = inner(store, operation, bytes_max, client)
            if result is PUT_DONE or type(result) not in (Failure, Deferred):
                store.keep()
                return answer
        except Exception:
            store.undo()
            raise
        full = store.keys.head.full
        store.undo()
        if result is failures.NO_SPACE:  # its alarm outlasts the undo
            store.quota.refuse(full=full)
        return result, 0

    return apply


def _with_sites(inner: _Applier) -> _Applier:
    """Refuse a write beyond its prefix's quota, and defer one beyond its site's rate."""

    def apply(store: Tables, operation: Any, bytes_max: int, client: bytes) -> _Answer:
        usage = store.usage.state
        answer = inner(store, operation, bytes_max, client)
        if store.usage.state is usage or type(answer[0]) is Failure:
            return answer
        assert store.quota.sites is not None, "only clusters of sites have this layer"
        refusal = store.quota.sites.admit(client, usage, store.records.added_bytes[0])
        return answer if refusal is None else (refusal, 0)

    return apply


def _with_quota(rules: OperationRules[Any, Result], inner: _Applier) -> _Applier:
    """Refuse new data beyond the quota, and end the alarm when the data has shrunk."""

    def apply(store: Tables, operation: Any, bytes_max: int, client: bytes) -> _Answer:
        weighed_bytes = store.keys.records.weighed_bytes
        answer = inner(store, operation, bytes_max, client)
        if store.quota.is_far_away() or type(answer[0]) is Failure:
            return answer
        # A transaction that only reads can skip the log, and must not change the alarm.
        added_bytes, history_bytes = store.records.added_bytes
        if added_bytes < history_bytes + store.keys.records.weighed_bytes - weighed_bytes:
            store.quota.update_alarm()
        elif rules.adds_data and added_bytes > 0 and not store.quota.admit():
            return failures.NO_SPACE, 0
        return answer

    return apply


def _with_checks(rules: OperationRules[Any, Result], inner: _Applier) -> _Applier:
    """Refuse an operation that is invalid, that its client may not send, or that CORRUPT stops."""

    def apply(store: Tables, operation: Any, bytes_max: int, client: bytes) -> _Answer:
        failure = None if rules.check is None else rules.check(operation, store.meter)
        if failure is None and client and not store.access.allows(client, operation, rules.who):
            failure = failures.PERMISSION_DENIED
        if "CORRUPT" in store.keys.head.raised and not rules.despite_corrupt:
            failure = failure if reads_only(operation) else failures.CORRUPT
        return inner(store, operation, bytes_max, client) if failure is None else (failure, 0)

    return apply


def _metered(rules: OperationRules[Any, Result]) -> _Applier:
    """Execute an operation, and limit and charge its answer."""
    execute = rules.execute
    assert execute is not None, "the key-value store executes this operation"

    def apply(store: Tables, operation: Any, bytes_max: int, client: bytes) -> _Answer:
        result = execute(store, operation, bytes_max, client)
        store.keys.end_revision()
        if result is PUT_DONE:
            return result, 0
        if rules.returns_settings:
            size_bytes = len(encode(result))
            store.meter.charge(size_bytes // SETTINGS_BYTES_PER_UNIT)
        else:
            size_bytes = 0 if type(result) is Failure else rules.answer_bytes(store, result)
        if size_bytes > bytes_max:
            return failures.ANSWER_TOO_LARGE, 0
        if size_bytes:
            store.meter.charge(0, written_bytes=size_bytes)
        return result, size_bytes

    return apply


_APPLIERS: Final = {kind: _layered(kind, has_sites=False) for kind in get_args(KeyOperation)}
_SITE_APPLIERS: Final = {kind: _layered(kind, has_sites=True) for kind in get_args(KeyOperation)}
