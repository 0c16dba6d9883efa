"""Roles on key ranges: from a given log position, all access that is not granted is refused."""

from __future__ import annotations

from typing import Any

import pytest

from dwcp.wire.codes import Code
from dwcp.wire.operations import (
    Access,
    AccessGetRequest,
    AccessGetResponse,
    AccessSetRequest,
    AlarmRequest,
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    Failure,
    Grant,
    HashKVRequest,
    HistoryRequest,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    ListRequest,
    PageRequest,
    PutRequest,
    RangeRequest,
    StatusRequest,
    TxnRequest,
)
from support.store.driver import BOB, Driver, envelope, results_of
from support.store.key_store import ADMIN, USER, store_with

READER = Access(grants=(Grant(b"a/", b"a0", read=True),))
WRITER = Access(grants=(Grant(b"a/", b"a0", write=True),))
BOTH = Access(grants=(Grant(b"a/", b"a0", read=True, write=True), Grant(b"z", b"\0", read=True)))
TOUCHING = Access(grants=(Grant(b"b", b"c", read=True), Grant(b"a", b"b", read=True, write=True)))
ABSENT = Compare(b"a/k", "CREATE", "EQUAL")


CASES: list[tuple[Access, Any, bool]] = [
    (READER, RangeRequest(b"a/k"), True),
    (READER, RangeRequest(b"a/", b"a0"), True),
    (READER, RangeRequest(b"a/", b"a1"), False),
    (READER, RangeRequest(b"a/", b"\0"), False),
    (READER, RangeRequest(b"a"), False),
    (READER, RangeRequest(b"a0"), False),
    (READER, PutRequest(b"a/k"), False),
    (READER, DeleteRangeRequest(b"a/k"), False),
    (READER, TxnRequest((ABSENT,), (RangeRequest(b"a/k"),)), True),
    (READER, TxnRequest((ABSENT,), (), (PutRequest(b"a/k"),)), False),
    (READER, TxnRequest(success=(TxnRequest(failure=(RangeRequest(b"b"),)),)), False),
    (READER, TxnRequest((Compare(b"b", "VERSION"),)), False),
    (READER, LeaseGrantRequest(60, 9), False),
    (READER, ListRequest(b"a/"), True),
    (READER, ListRequest(b"a"), False),
    (READER, ListRequest(b"", start=b"a/"), False),
    (READER, HistoryRequest(b"a/k"), True),
    (READER, HistoryRequest(b"b"), False),
    (READER, PageRequest(b"a/", b"a0"), True),
    (READER, PageRequest(b"a/", b"c", hash_only=True), False),
    (WRITER, ListRequest(b"a/"), False),
    (WRITER, HistoryRequest(b"a/k"), False),
    (Access(admin=True), ListRequest(b""), False),
    (READER, StatusRequest(), True),
    (READER, CompactionRequest(1), False),
    (READER, AccessSetRequest(USER, None), False),
    (WRITER, PutRequest(b"a/k"), True),
    (WRITER, PutRequest(b"a/k", prev_kv=True), False),
    (WRITER, PutRequest(b"b"), False),
    (WRITER, RangeRequest(b"a/k"), False),
    (WRITER, DeleteRangeRequest(b"a/", b"a0"), True),
    (WRITER, DeleteRangeRequest(b"a/", b"a0", prev_kv=True), False),
    (WRITER, LeaseGrantRequest(60, 9), True),
    (WRITER, LeaseKeepAliveRequest(5), False),
    (WRITER, LeaseRevokeRequest(5), False),
    (WRITER, LeaseTimeToLiveRequest(5), True),
    (WRITER, LeaseTimeToLiveRequest(5, keys=True), False),
    (BOTH, PutRequest(b"a/k", prev_kv=True), True),
    (BOTH, RangeRequest(b"zz", b"\0"), True),
    (BOTH, RangeRequest(b"a/", b"zz"), False),
    (TOUCHING, RangeRequest(b"a", b"c"), True),
    (TOUCHING, RangeRequest(b"a", b"c\0"), False),
    (TOUCHING, RangeRequest(b"d", b"b"), False),
    (TOUCHING, DeleteRangeRequest(b"a", b"c"), False),
    (BOTH, AlarmRequest(), False),
    (BOTH, HashKVRequest(), False),
    (Access(admin=True), CompactionRequest(1), True),
    (Access(admin=True), RangeRequest(b"a"), False),
    (Access(), RangeRequest(b"a"), False),
    (Access(), AccessGetRequest(USER), True),
]


@pytest.mark.parametrize(("access", "operation", "allowed"), CASES)
def test_a_client_may_do_only_what_its_grants_allow(
    access: Access, operation: Any, *, allowed: bool
) -> None:
    store = store_with(access)
    revision = store.revision
    result, _ = store.execute(operation, 10_000, USER)
    denied = isinstance(result, Failure) and result.code == Code.PERMISSION_DENIED
    assert denied != allowed, result
    if denied:
        assert store.revision == revision
        assert not isinstance(store.execute(operation, 10_000, ADMIN)[0], Failure)


def test_a_permission_changes_at_one_position_in_the_log() -> None:
    """Within one entry, requests before the change succeed and those after it are refused."""
    driver = Driver()
    alice, bob = driver.open(), driver.open(BOB)
    put = PutRequest(b"k", b"bob")
    before, change, after = driver.apply(
        envelope(bob, 1, put, signer=BOB),
        envelope(alice, 1, AccessSetRequest(BOB.public_key, Access())),
        envelope(bob, 2, put, AccessGetRequest(BOB.public_key), signer=BOB),
    )
    assert not any(isinstance(result, Failure) for result in results_of(before))
    assert not any(isinstance(result, Failure) for result in results_of(change))
    refused, shown = results_of(after)
    assert refused == Failure(Code.PERMISSION_DENIED, "etcdserver: permission denied")
    assert shown == AccessGetResponse(Access())
    assert after.revision == before.revision
    driver.one(envelope(alice, 2, AccessSetRequest(BOB.public_key, None)))
    (again,) = results_of(driver.one(envelope(bob, 3, put, signer=BOB)))
    assert not isinstance(again, Failure)


def test_reads_that_skip_the_log_need_permissions_too() -> None:
    driver = Driver()
    alice = driver.open()
    driver.one(envelope(alice, 1, AccessSetRequest(BOB.public_key, READER)))
    store = driver.store
    _, own = store.read(BOB.public_key, (RangeRequest(b"a/k"),))
    _, others = store.read(BOB.public_key, (RangeRequest(b"b"),))
    assert b"permission denied" not in own
    assert b"permission denied" in others


def test_a_changed_permission_applies_to_the_next_operation() -> None:
    store, put = store_with(WRITER), PutRequest(b"a/k")
    assert not isinstance(store.execute(put, 1000, USER)[0], Failure)
    store.execute(AccessSetRequest(USER, READER), 1000)
    assert isinstance(store.execute(put, 1000, USER)[0], Failure)
