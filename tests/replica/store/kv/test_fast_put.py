"""Batched plain puts give the same bytes and answers as puts executed one at a time."""

from __future__ import annotations

from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from dwcp.wire.operations import (
    Access,
    AccessSetRequest,
    AlarmRequest,
    CompactionRequest,
    DeleteRangeRequest,
    Failure,
    Grant,
    KeyOperation,
    LeaseGrantRequest,
    PutRequest,
    PutResponse,
)
from dwcp.wire.records import Settings
from dwcp_replica.durable.lmdb_records import LmdbRecords
from dwcp_replica.store.kv.keystore import KeyStore
from dwcp_replica.store.records import MemoryRecords

CLIENT = b"c" * 32
ANSWER_BYTES = 1 << 20
KEYS = st.sampled_from([b"a", b"ab", b"b", b"c\0", b"d" * 400])
PUTS = st.builds(PutRequest, KEYS, st.binary(max_size=20) | st.just(bytes(1100)))
SPECIAL = st.one_of(
    st.builds(PutRequest, KEYS, st.just(b""), st.sampled_from([0, 7, 8]), st.booleans()),
    st.builds(PutRequest, KEYS, ignore_value=st.just(value=True)),
    st.just(PutRequest(b"", b"no key")),
    st.builds(DeleteRangeRequest, KEYS),
    st.builds(CompactionRequest, st.integers(1, 40)),
    st.just(LeaseGrantRequest(7, 60)),
    st.builds(AlarmRequest, st.sampled_from(["ACTIVATE", "DEACTIVATE"]), st.just("NOSPACE")),
    st.just(AccessSetRequest(CLIENT, Access(grants=(Grant(b"a", b"c", write=True),)))),
    st.just(AccessSetRequest(CLIENT, None)),
)
OPERATIONS = st.lists(PUTS | PUTS | PUTS | SPECIAL, max_size=60)


def in_runs(keys: KeyStore, operations: list[KeyOperation]) -> tuple[list[object], int]:
    """The answers, and how many puts were done in runs."""
    answers: list[object] = []
    run = 0
    while len(answers) < len(operations):
        if done := keys.put_run(operations, len(answers), CLIENT):
            answers += [PutResponse()] * done
            run += done
        else:
            operation = operations[len(answers)]
            answers.append(keys.execute(operation, ANSWER_BYTES, CLIENT)[0])
    return answers, run


@given(OPERATIONS, st.sampled_from([1500, 5000, 2**30]))
def test_a_run_of_puts_gives_the_same_state_as_single_puts(
    operations: list[KeyOperation], quota_bytes: int
) -> None:
    one, other = MemoryRecords(), MemoryRecords()
    single, running = (KeyStore(records) for records in (one, other))
    for keys in (single, running):
        keys.set_settings(Settings(quota_bytes=quota_bytes))
    for start in range(0, len(operations), 20):
        entry = operations[start : start + 20]
        expected = [single.execute(operation, ANSWER_BYTES, CLIENT)[0] for operation in entry]
        assert in_runs(running, entry)[0] == expected
        for keys in (single, running):
            keys.save()
            keys.advance(start + 1)
            keys.save()
        assert dict(one.scan(b"")) == dict(other.scan(b""))
        assert one.digest() == other.digest()
        assert single.meter.used == running.meter.used


def test_plain_puts_take_the_fast_path(tmp_path: Path) -> None:
    """Otherwise the test above would compare single puts with single puts."""
    records = LmdbRecords(tmp_path)
    keys = KeyStore(records)
    puts: list[KeyOperation] = [PutRequest(b"%d" % (n % 7), b"v%d" % n) for n in range(100)]
    assert in_runs(keys, puts)[1] == 100
    assert keys.revision == 101
    assert records.commit()
    assert in_runs(keys, [*puts, PutRequest(b"x", lease=3), *puts])[1] == 200
    assert isinstance(keys.execute(PutRequest(b"x", lease=3), ANSWER_BYTES)[0], Failure)
    records.close()
