"""The allowance, the fair queue and the back-off."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dwcp_protocol.limits import Allowance, Backoff, FairQueue


def test_a_backoff_doubles_up_to_its_limit() -> None:
    assert [Backoff(50, 300).wait_ms(n) for n in (0, 1, 2, 3, 10**18)] == [50, 100, 200, 300, 300]
    assert Backoff(500, 300).wait_ms(4) == 500


def test_an_owner_gets_its_burst_and_then_its_rate() -> None:
    allowance = Allowance[str](per_s=10, burst=5)
    assert sum(allowance.take("a", 1, 0) for _ in range(99)) == 5
    assert sum(allowance.take("a", 1, now_ms) for now_ms in range(2000)) == 20
    assert allowance.take("b", 1, 2000)


def test_nothing_is_too_large_for_an_allowance_and_debt_is_limited() -> None:
    allowance = Allowance[str](per_s=10, burst=5, wait_ms_max=700)
    assert allowance.take("a", 1e9, 0)
    assert allowance.wait_ms("a", 0) == 700
    assert allowance.wait_ms("a", 700) == 0


def test_active_owners_divide_a_shared_allowance() -> None:
    allowance = Allowance[str](per_s=100, burst=2, is_shared=True)
    taken = Counter(
        owner for now_ms in range(10_000) for owner in "aaab" if allowance.take(owner, 1, now_ms)
    )
    assert 499 <= taken["b"] <= taken["a"] <= 503


def test_a_debtor_does_not_keep_idle_owners_in_memory() -> None:
    allowance = Allowance[int](per_s=1000, burst=1)
    allowance.charge(-1, 1e9, 0)
    for owner in range(1000):
        allowance.charge(owner, 1, 10 * owner)
    assert len(allowance) <= 3


@pytest.mark.thorough
@given(st.lists(st.sampled_from("abc")))
def test_owners_take_turns_and_keep_their_order(owners: list[str]) -> None:
    queue = FairQueue[str, int]()
    rounds = Counter[str]()
    for owner in owners:
        queue.put(owner, rounds[owner])
        rounds[owner] += 1
    served = [queue.pop()[1] for _ in owners]
    assert served == sorted(served)
    assert not queue
    assert not queue.lines


def test_an_owner_with_one_costly_item_at_a_time_gets_no_more_than_others() -> None:
    queue = FairQueue[str, int]()
    used = Counter[str]()
    queue.put("costly", 100)
    for _ in range(2000):
        queue.put("cheap", 1)
    for _ in range(1000):
        owner, cost = queue.pop(0)
        queue.charge(owner, cost)
        used[owner] += cost
        queue.put(owner, cost)
    assert abs(used["costly"] - used["cheap"]) <= 100


def test_a_newcomer_has_saved_up_nothing() -> None:
    queue = FairQueue[str, int]()
    for number in range(100):
        queue.put("old", number)
    for _ in range(50):
        queue.pop()
    for number in range(50):
        queue.put("new", number)
    assert Counter(queue.pop()[0] for _ in range(20)) == {"old": 10, "new": 10}
