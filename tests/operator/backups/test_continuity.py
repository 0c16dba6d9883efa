"""Two states of one history agree, and two branches don't, however much they have forgotten."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dwcp.wire.operations import CompactionRequest, DeleteRangeRequest, Operation, PutRequest
from dwcp.wire.records import EpochRecord, Settings
from dwcp_operator.backups.continuity import StoreFingerprint, break_in_store, remembers
from dwcp_replica.store.layout import TRAIL, after
from dwcp_replica.store.store import Store
from dwcp_replica.store.trail_logs import read_logs
from support.store.driver import GENESIS, Driver, envelope

COMMON = [PutRequest(b"a", b"1"), PutRequest(b"b", b"1")]
GOOD = [*COMMON, PutRequest(b"a", b"good")]
LATER = [PutRequest(b"c", b"1"), DeleteRangeRequest(b"b"), PutRequest(b"b", b"2")]
COMPACT = CompactionRequest(7)


def store_after(*operations: Operation, genesis: EpochRecord = GENESIS) -> Store:
    driver = Driver(genesis=genesis)
    session = driver.open()
    for sequence, operation in enumerate(operations, 1):
        driver.apply(envelope(session, sequence, operation, acked=sequence - 1))
    return driver.store


def without_trail(store: Store) -> Store:
    for key in list(store.storage.keys(TRAIL, after(TRAIL))):
        store.storage.remove(key)
    return store


@pytest.mark.parametrize("later", [[], LATER, [*LATER, COMPACT]])
def test_an_unbroken_history_agrees(later: list[Operation]) -> None:
    assert break_in_store(store_after(*GOOD), store_after(*GOOD, *later)) is None
    assert remembers(store_after(*GOOD, *later), StoreFingerprint.of(store_after(*GOOD)))


def test_a_shorter_history_is_found() -> None:
    assert "before revision 4" in str(break_in_store(store_after(*GOOD), store_after(*COMMON)))


def test_the_hash_shows_a_branch_whose_values_were_overwritten() -> None:
    branch = store_after(*COMMON, PutRequest(b"a", b"bad"), PutRequest(b"a", b"good"))
    assert "other writes" in str(break_in_store(store_after(*GOOD), branch))


def test_the_trail_shows_a_branch_that_was_overwritten_and_compacted() -> None:
    branch = store_after(*COMMON, PutRequest(b"b", b"bad"), *LATER, PutRequest(b"a", b"2"), COMPACT)
    assert "other changes" in str(break_in_store(store_after(*GOOD), branch))


@pytest.mark.parametrize("key", [b"a", b"b", b"new"])
def test_the_remaining_keys_show_a_branch_without_history_and_trail(key: bytes) -> None:
    branch = store_after(*COMMON, PutRequest(key, b"bad"), *LATER, COMPACT)
    assert "other writes" in str(break_in_store(without_trail(store_after(*GOOD)), branch))


@pytest.mark.thorough
def test_a_busy_history_agrees_after_its_trail_has_dropped_rows() -> None:
    flood = [PutRequest(b"k" * 1000, b"")] * 300
    genesis = replace(GENESIS, encoded_settings=Settings(quota_bytes=4 * 1024**2).encoded())
    newer = store_after(*GOOD, *flood, COMPACT, genesis=genesis)
    assert any(extent.lost for extent in read_logs(newer.storage).values())
    assert break_in_store(store_after(*GOOD, genesis=genesis), newer) is None
    assert not remembers(newer, StoreFingerprint.of(store_after(*GOOD, genesis=genesis)))


def test_without_the_trail_only_the_right_hash_shows_that_a_history_continues() -> None:
    older = StoreFingerprint.of(store_after(*GOOD))
    assert remembers(without_trail(store_after(*GOOD, *LATER)), older)
    assert not remembers(without_trail(store_after(*COMMON, *LATER)), older)
