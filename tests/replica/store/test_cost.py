"""What one client's envelope may cost every replica at once."""

from __future__ import annotations

import tracemalloc
from typing import Any

import msgspec
import pytest

from dwcp.wire.envelope import Batch, Envelope, EnvelopeBody, decode_results
from dwcp.wire.operations import (
    Access,
    AccessGetRequest,
    AccessGetResponse,
    AccessSetRequest,
    Compare,
    Deferred,
    DeleteRangeRequest,
    Failure,
    Grant,
    OpenSession,
    Operation,
    PutRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from dwcp_replica.store import failures, mvcc
from dwcp_replica.store.keystore import KeyLimits, KeyStore
from dwcp_replica.store.records import MemoryRecords
from dwcp_replica.store.store import Store, StoreLimits
from dwcp_replica.store.txn import check
from replica.core.conversation import Conversation
from replica.store.driver import Driver, results_of
from replica.store.driver import envelope as signed

KEYS = 20_000
READS = 1024
ANSWER_BYTES = StoreLimits().answer_bytes


def test_an_envelope_of_reads_does_not_stop_the_cluster() -> None:
    """An envelope holds 4096 operations, and each can scan every key: a count at an old revision, a
    sort, a limit of one. With 100,000 keys, one 100 kB envelope could block every replica's event
    loop at once for 100 s (measured: 25 ms per read). There would be no heartbeats or votes, and
    each primary in turn would look dead. The answer is small, so answer_bytes does not help."""
    talk = Conversation()
    store = Store(talk.genesis)
    key = talk.client.public_key

    def envelope(session: int, sequence: int, operations: tuple[Operation, ...]) -> Envelope:
        body = EnvelopeBody(session, sequence, max(0, sequence - 1), operations)
        return Envelope(key, msgspec.msgpack.encode(body), bytes(64))

    store.apply(1, Batch(1000, (envelope(0, 0, (OpenSession(bytes(16), 1000),)),)))
    for turn in range(KEYS // 4000):
        puts = tuple(PutRequest(b"%d/%d" % (turn, i)) for i in range(4000))
        store.apply(2 + turn, Batch(1000, (envelope(1, 1 + turn, puts),)))
    read = RangeRequest(b"\0", b"\0", count_only=True, revision=KEYS // 2)
    turn = KEYS // 4000
    (outcome,) = store.apply(2 + turn, Batch(1000, (envelope(1, 1 + turn, (read,) * READS),)))
    results = decode_results(outcome.results)
    ran = [result for result in results if isinstance(result, RangeResponse)]
    refused = [result for result in results if result == Deferred()]
    assert {result.count for result in ran} == {KEYS // 2 - 1}
    assert len(ran) * KEYS <= StoreLimits().envelope_keys + 2 * KEYS
    assert len(ran) + len(refused) == READS


def filled(count: int, value: bytes = b"", limits: KeyLimits | None = None) -> KeyStore:
    store = KeyStore(MemoryRecords(), limits)
    for number in range(count):
        store.execute(PutRequest(b"%04d" % number, value), ANSWER_BYTES)
    return store


def test_settings_count_towards_the_size_of_an_answer() -> None:
    driver = Driver()
    session = driver.open()
    large = Access(grants=(Grant(b"x" * 1_000_000),))
    driver.one(signed(session, 1, AccessSetRequest(bytes(32), large)))
    outcome = driver.one(signed(session, 2, *[AccessGetRequest(bytes(32))] * 64))
    assert len(outcome.results) < ANSWER_BYTES
    assert results_of(outcome)[0] == AccessGetResponse(large)


@pytest.mark.parametrize("value", [b"", bytes(20_000)], ids=["small", "large"])
@pytest.mark.parametrize("compares", [False, True], ids=["reads", "comparisons"])
def test_a_transaction_cannot_examine_the_store_again_and_again(
    compares: bool, value: bytes
) -> None:
    """Large values cost more, so 10 passes over 100 keys exceed the limit only with them."""
    store = filled(100, value, KeyLimits(transaction_keys=1500))
    marker = PutRequest(b"marker")

    def passes(count: int) -> object:
        if compares:
            exists = Compare(key=b"0", range_end=b"1", target="VERSION", result="GREATER")
            request = TxnRequest(compare=(exists,) * count, success=(marker,), failure=(marker,))
        else:
            nothing = RangeRequest(b"0", b"1", min_mod_revision=2**40)
            request = TxnRequest(success=(marker, *(nothing,) * count))
        return store.execute(request, ANSWER_BYTES)[0]

    revision, looked_at = store.revision, store.keys.looked_at
    assert passes(100) == failures.too_expensive(1500)
    assert store.keys.looked_at - looked_at <= 1500 + 2 * 300
    assert (store.revision, store.keys.live(b"marker")) == (revision, None)
    assert isinstance(passes(10), Failure if value else TxnResponse)


def test_one_step_of_a_transaction_may_examine_any_number_of_keys() -> None:
    store = filled(100, limits=KeyLimits(transaction_keys=10))
    request = TxnRequest(success=(DeleteRangeRequest(b"0", b"1"), PutRequest(b"marker")))
    assert isinstance(store.execute(request, ANSWER_BYTES)[0], TxnResponse)


def test_duplicate_keys_are_found_without_comparing_all_pairs() -> None:
    comparisons = 0

    class Key(bytes):
        def __lt__(self, other: bytes) -> bool:
            nonlocal comparisons
            comparisons += 1
            return super().__lt__(other)

    def nested(operations: list[PutRequest] | list[DeleteRangeRequest]) -> TxnRequest:
        groups = (tuple(operations[at : at + 40]) for at in range(0, len(operations), 40))
        return TxnRequest(success=tuple(TxnRequest(success=group) for group in groups))

    deletes = nested([DeleteRangeRequest(b"a%d" % number) for number in range(1000)])
    puts = nested([PutRequest(Key(b"b%d" % number)) for number in range(1000)])
    assert check(TxnRequest(success=(deletes, puts))) is None
    assert comparisons < 100_000


@pytest.mark.parametrize("revision", [0, 400], ids=["now", "past"])
@pytest.mark.parametrize(
    ("options", "keys"),
    [
        ({}, None),
        ({"limit": 300}, None),
        ({"keys_only": True}, list(range(399))),
        ({"min_mod_revision": 399}, [397, 398]),
        ({"limit": 2, "sort_order": "DESCEND", "sort_target": "MOD"}, [398, 397]),
        ({"limit": 2, "sort_order": "DESCEND", "sort_target": "VALUE"}, [0, 1]),
    ],
)
def test_a_read_never_holds_its_whole_range_in_memory(
    monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], keys: list[int] | None, revision: int
) -> None:
    monkeypatch.setattr(mvcc, "HELD_BYTES_MAX", 400_000)
    store = filled(399, bytes(10_000))
    store.execute(PutRequest(b"later"), ANSWER_BYTES)
    tracemalloc.start()
    try:
        result, _ = store.execute(RangeRequest(b"0", b"1", revision=revision, **options), 100_000)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1_000_000
    if keys is None:
        assert result == failures.too_large(100_000)
    else:
        assert isinstance(result, RangeResponse)
        assert ([int(kv.key) for kv in result.kvs], result.count) == (keys, 399)
