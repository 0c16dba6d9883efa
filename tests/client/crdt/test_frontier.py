"""Garbage collection below a frontier, and dumps. Neither may change the document."""

from __future__ import annotations

import subprocess
import sys
from random import Random

import msgspec
import pytest

from dwcp.crdt import Document, OperationRefused
from dwcp.crdt.replication.sync import SyncState, generate, receive
from support.crdt.histories import history, merged, random_edit, shuffled_image, typed
from support.crdt.people import document, rules
from support.seeds import seeds


@pytest.mark.thorough
@pytest.mark.parametrize("seed", seeds(10))
def test_a_dump_restores_the_document(seed: int) -> None:
    whole = merged(history(seed))
    again = Document.restore(whole.dump(), rules())
    assert again.heads == whole.heads
    assert again.view() == whole.view()
    assert again.dump() == whole.dump()


def test_a_dump_keeps_waiting_operations() -> None:
    source = document()
    replica = document()
    first = typed(source, 0, "a")
    second = typed(source, 0, "b")
    replica.receive(second)
    again = Document.restore(replica.dump(), rules())
    assert len(again.held) == 1
    again.receive(first)
    assert again.view() == source.view()


def test_a_damaged_dump_is_an_error() -> None:
    source = document()
    typed(source, 0, "a")
    with pytest.raises(msgspec.DecodeError):
        Document.restore(source.dump()[:-5], rules())


@pytest.mark.thorough
@pytest.mark.parametrize("seed", seeds(10))
def test_collecting_changes_no_view_and_later_edits_still_merge(seed: int) -> None:
    """One replica collects at a common version and the other does not. They stay equal."""
    random = Random(seed)
    a = merged(history(seed))
    b = merged([a])
    frontier = a.heads
    before = a.view()
    a.collect(frontier)
    assert a.view() == before
    assert a.heads == frontier
    assert list(a.operations()) == []
    for _ in range(20):
        random_edit(a, 0, random)
        random_edit(b, 1, random)
        if random.random() < 0.3:
            for operation in list(b.operations()):
                assert a.receive(operation).outcome in {"applied", "known"}
            for operation in list(a.operations()):
                assert b.receive(operation).outcome in {"applied", "known"}
    c = Document.restore(a.dump(), rules())
    for operation in list(b.operations()):
        for replica in (a, c):
            assert replica.receive(operation).outcome in {"applied", "known"}
    for operation in list(a.operations()):
        b.receive(operation)
    assert a.heads == b.heads == c.heads
    assert a.view() == b.view() == c.view()


@pytest.mark.thorough
@pytest.mark.parametrize("seed", seeds(10))
def test_replicas_agree_whatever_they_held_when_they_learned_of_the_frontier(seed: int) -> None:
    documents = history(seed)
    frontier = documents[0].heads
    first = documents[0]
    second = merged(documents)
    first.collect(frontier)
    second.collect(frontier)
    for operation in list(second.operations()):
        assert first.receive(operation).outcome == "applied"
    assert first.heads == second.heads
    assert first.view() == second.view()


def test_edits_that_do_not_follow_the_frontier_stay() -> None:
    a = document()
    b = document()
    b.receive(typed(a, 0, "base"))
    agreed = typed(a, 0, "agreed ")
    late = typed(b, 1, "late ")
    b.receive(agreed)
    after = typed(b, 1, "after ")
    b.collect([agreed.hash()])
    assert list(b.operations()) == [late, after]
    assert b.view() == {"text": "after agreed late base"}


def test_a_frontier_must_have_arrived_and_never_moves_back() -> None:
    a = document()
    first = typed(a, 0, "1")
    second = typed(a, 0, "2")
    with pytest.raises(OperationRefused, match="not here yet"):
        a.collect([b"u" * 32])
    a.collect([second.hash()])
    with pytest.raises(OperationRefused):
        a.collect([first.hash()])
    a.collect([second.hash()])
    assert (a.heads, a.view(), a.compactions) == ([second.hash()], {"text": "21"}, 2)


def test_two_operations_may_be_the_frontier() -> None:
    a = document()
    b = document()
    b.receive(typed(a, 0, "base"))
    heads = [typed(a, 0, "left ").hash(), typed(b, 1, "right ").hash()]
    for operation in list(b.operations()):
        a.receive(operation)
    for operation in list(a.operations()):
        b.receive(operation)
    a.collect(heads)
    later = typed(b, 1, "on both ")
    assert a.receive(later).outcome == "applied"
    assert a.view() == b.view()


def test_a_collected_document_is_smaller() -> None:
    a = document()
    for _ in range(300):
        typed(a, 0, "x")
    before = len(a.dump())
    a.collect(a.heads)
    assert len(a.dump()) < before / 3


def test_a_replica_that_deleted_old_edits_still_sends_new_ones() -> None:
    a = document()
    b = document()
    for _ in range(5):
        b.receive(typed(a, 0, "x"))
    a.collect(a.heads)
    typed(a, 0, "news")
    states = SyncState(), SyncState()
    for _ in range(4):
        if (message := generate(a, states[0])) is not None:
            receive(b, states[1], message)
        if (message := generate(b, states[1])) is not None:
            receive(a, states[0], message)
    assert a.view() == b.view()


PRINT_IMAGE = """
from support.crdt.histories import shuffled_image
print(shuffled_image({seed}, {order}).hex())
"""


@pytest.mark.thorough
@pytest.mark.parametrize("seed", seeds(6))
def test_an_image_does_not_depend_on_the_order_of_arrival(seed: int) -> None:
    images = {shuffled_image(seed, order) for order in range(4)}
    assert len(images) == 1


@pytest.mark.slow
def test_an_image_is_the_same_in_every_process() -> None:
    """Sets and hashes of bytes are ordered differently in each process."""
    digests = set()
    for hash_seed in ("1", "2"):
        done = subprocess.run(
            [sys.executable, "-c", PRINT_IMAGE.format(seed=3, order=int(hash_seed))],
            capture_output=True,
            text=True,
            check=True,
            timeout=300,
            env={"PYTHONHASHSEED": hash_seed, "PYTHONPATH": ":".join(sys.path), "PYTHONUTF8": "1"},
        )
        digests.add(done.stdout)
    assert len(digests) == 1


@pytest.mark.parametrize("seed", seeds(6))
def test_a_replica_that_lacks_deleted_edits_catches_up_from_the_image(seed: int) -> None:
    whole = merged(history(seed))
    image = whole.image_input(whole.heads).image()
    behind = document()
    for operation in list(whole.operations())[:10]:
        behind.receive(operation)
    behind.adopt(image)
    assert behind.view() == whole.view()
    assert behind.heads == whole.heads
    whole.adopt(image)
    later = random_edit(whole, 0, Random(seed))
    assert behind.receive(later).outcome == "applied"
    assert behind.view() == whole.view()
    assert behind.dump() == whole.dump()
