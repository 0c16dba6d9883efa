"""Callers that share a request: each gets what it would get alone."""

from __future__ import annotations

import pytest

from client.members import results
from client.test_reads import Asking
from client.test_session import PUT, answer, body_of, opened, put
from client.world import Faults, World
from dwcp.outcomes import Answered, Unknown
from dwcp.wire.operations import Deferred, PutRequest, PutResponse, RangeRequest, RangeResponse
from dwcp.wire.query import Query, decode_query_body
from dwcp_replica.store import StoreLimits

VALUE = bytes(1000)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(
    "limits",
    [StoreLimits(answer_bytes=2000, shared_bytes=1500), StoreLimits(envelope_budget=0)],
    ids=["size", "work"],
)
def test_deferred_operations_are_executed_once_and_in_the_order_of_their_call(
    limits: StoreLimits, seed: int
) -> None:
    faults = Faults(loss=0.1, duplicate=0.1, reorder=True)
    world = World(seed=seed, faults=faults, store_limits=limits)
    world.connect()
    world.submit(PutRequest(b"large", VALUE))
    world.run()
    large = RangeRequest(b"large", b"largf")
    tickets = [world.submit(large, put(n), large, RangeRequest(put(n).key)) for n in range(8)]
    world.run()
    for ticket in tickets:
        outcome = world.outcomes[ticket]
        assert isinstance(outcome, Answered)
        first, written, second, own = outcome.results
        assert isinstance(first, RangeResponse)
        assert (first.kvs[0].value, second, written) == (VALUE, first, PutResponse())
        assert isinstance(own, RangeResponse)
        assert own.kvs[0].mod_revision <= outcome.revision
    assert [kv.version for kv in world.read_all().values()] == [1] * 9


def test_deferred_operations_go_first_unless_their_caller_has_left() -> None:
    world = opened()
    _, left, _ = (world.submit(put(n)) for n in range(3))
    ((_, envelope),) = world.poll()
    world.core.cancel(left)
    world.submit(put(3))
    answer(world, envelope, PutResponse(), Deferred(), Deferred(), members=(0, 1))
    ((_, again),) = world.poll()
    assert body_of(again).operations == (put(2), put(3))


def test_a_call_that_was_partly_executed_is_never_reported_as_not_executed() -> None:
    world = opened()
    ticket = world.submit(PUT, PUT, PUT)
    ((_, envelope),) = world.poll()
    answer(world, envelope, PutResponse(), Deferred(), Deferred(), members=(0, 1))
    ((_, again),) = world.poll()
    for member in (0, 1):
        world.receive(member, world.members.rejected(member, again, "too-large", "no"))
    world.poll()
    assert isinstance(world.outcomes[ticket], Unknown)

    world = opened()
    partly, not_at_all = world.submit(PUT, PUT), world.submit(PUT)
    ((_, envelope),) = world.poll()
    answer(world, envelope, PutResponse(), Deferred(), Deferred(), members=(0, 1))
    assert not world.core.cancel(partly)
    assert world.core.cancel(not_at_all)


def test_deferred_reads_are_asked_again_beside_the_log() -> None:
    asking = Asking()
    a, b = RangeRequest(b"a"), RangeRequest(b"b")
    first, second = asking.core.submit([a]), asking.core.submit([a, b])
    query = asking.poll()[0][1]
    assert isinstance(query, Query)
    for member in range(3):
        asking.say(member, query, results(RangeResponse(count=1), Deferred()))
    asking.say(3, query, results(RangeResponse(count=1), RangeResponse(count=2)))
    asking.poll()
    asking.now_ms += 20
    again = asking.poll()[0][1]
    assert isinstance(again, Query)
    assert (list(asking.outcomes), decode_query_body(again.body).operations) == ([first], (b,))
    for member in range(3):
        asking.say(member, again, results(RangeResponse(count=2)))
    asking.poll()
    both = (RangeResponse(count=1), RangeResponse(count=2))
    assert asking.outcomes[second] == Answered(7, 3, both, ordered=False)
    assert not asking.lies
