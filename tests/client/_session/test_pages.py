"""One member sends a page and f others confirm it. f liars can neither forge nor stall a list."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from dwcp._session.operation_queue import Limits
from dwcp._session.pages import PAGE_BYTES_MIN, SLOW_MS_MIN
from dwcp.limits.channel import QUEUE_BYTES_MAX
from dwcp.results import Answered
from dwcp.wire.operations import (
    MAX_PAGE_BYTES,
    PageHash,
    PageRequest,
    PageResponse,
    Result,
)
from dwcp.wire.query import Query, decode_query_body, results_hash
from dwcp_replica.store.failures import FUTURE_REVISION
from support.client.asking import Asking
from support.client.members import results

READ = PageRequest(b"a", b"z", revision=3, serializable=True)
TRUE, FALSE = PageResponse(b"true", 1), PageResponse(b"false", 1)
PAGES = 24
Member = Callable[[PageRequest], Result | None]


def serving(page: PageResponse) -> Member:
    return lambda read: PageHash(results_hash(results(page))) if read.hash_only else page


FAULTS: dict[str, Member] = {
    "forges": serving(FALSE),
    "is silent": lambda _: None,
    "is behind": lambda _: FUTURE_REVISION,
    "sends only hashes": lambda read: serving(TRUE)(replace(read, hash_only=True)),
    "forges only hashes": lambda read: serving(FALSE if read.hash_only else TRUE)(read),
}


def read_page(
    asking: Asking, faulty: dict[int, Member], late_ms: int = 0
) -> list[tuple[int, bool]]:
    """Returns who was asked, and whether for a hash. `faulty` members answer `late_ms` late."""
    ticket, asked = asking.core.submit([READ]), []
    sends = asking.poll()
    while ticket not in asking.outcomes:
        if not sends:
            asking.now_ms = asking.core.deadline_ms() or 0
            sends = asking.poll()
        following = []
        for member, query in sorted(sends, key=lambda sent: (sent[0] in faulty) == bool(late_ms)):
            assert isinstance(query, Query), "the log is not needed"
            (read,) = decode_query_body(query.body).operations
            assert isinstance(read, PageRequest)
            asked.append((member, read.hash_only))
            asking.now_ms += late_ms * (member in faulty)
            if (result := faulty.get(member, serving(TRUE))(read)) is not None:
                asking.say(member, query, results(result))
            following += asking.poll()
        sends = following
    assert asking.outcomes[ticket] == Answered(7, 3, (TRUE,), ordered=False)
    assert asking.core.idle
    return asked


@pytest.mark.parametrize("n", [4, 7])
def test_members_take_turns_to_send_a_page_and_its_hash(n: int) -> None:
    asking = Asking(n)
    asked = Counter(one for _ in range(n) for one in read_page(asking, {}))
    assert asked == {
        (member, is_hash): asking.members.f if is_hash else 1
        for member in range(n)
        for is_hash in (False, True)
    }


@pytest.mark.parametrize("n", [4, 7])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_faulty_member_causes_at_most_one_second_round(n: int, fault: str) -> None:
    asking = Asking(n)
    f = asking.members.f
    faulty = dict.fromkeys(range(1, f + 1), FAULTS[fault])
    rounds = [len(read_page(asking, faulty)) > f + 1 for _ in range(PAGES)]
    assert 1 <= sum(rounds) <= f
    assert set(asking.lies) <= set(faulty)
    assert asking.lies or fault != "forges"


def test_a_member_that_answers_just_in_time_is_left_out() -> None:
    asking, late_ms = Asking(), Limits().read_ms - 1
    began_ms = asking.now_ms
    for _ in range(PAGES):
        read_page(asking, {2: serving(TRUE)}, late_ms)
    assert asking.now_ms - began_ms == late_ms


def test_a_member_cannot_confirm_its_own_page_or_sign_for_another() -> None:
    asking = Asking()
    ticket = asking.core.submit([READ])
    (sender, for_page), (liar, for_hash) = asking.poll()
    assert isinstance(for_page, Query)
    assert isinstance(for_hash, Query)
    asking.say(sender, for_page, results(FALSE), signed_by=liar)
    asking.say(liar, for_hash, results(PageHash(results_hash(results(FALSE)))))
    asking.now_ms += Limits().read_ms
    assert (liar, for_page) in asking.poll()
    asking.say(liar, for_page, results(FALSE))
    asking.poll()
    asking.now_ms = asking.core.deadline_ms() or 0
    assert asking.is_ordered(ticket)


def test_only_the_log_can_refuse_a_page() -> None:
    asking = Asking()
    ticket = asking.core.submit([READ])
    for _ in range(2):
        for member, query in asking.poll():
            assert isinstance(query, Query)
            asking.say(member, query, results(FUTURE_REVISION))
    assert asking.is_ordered(ticket)
    assert ticket not in asking.outcomes


def test_a_silent_member_stays_left_out_on_a_slow_network() -> None:
    """There, each honest sender is slow compared with the member that sends only a hash."""
    asking, silent, second_rounds = Asking(), 2, 0
    for _ in range(PAGES):
        ticket, sends = asking.core.submit([READ]), asking.poll()
        second_rounds += any(member == silent for member, _ in sends)
        while ticket not in asking.outcomes:
            following = []
            for member, query in reversed(sends):
                assert isinstance(query, Query)
                (read,) = decode_query_body(query.body).operations
                assert isinstance(read, PageRequest)
                if member != silent:
                    asking.now_ms += 0 if read.hash_only else 2 * SLOW_MS_MIN
                    asking.say(member, query, results(serving(TRUE)(read) or FALSE))
                    following += asking.poll()
            if not (sends := following) and ticket not in asking.outcomes:
                asking.now_ms = asking.core.deadline_ms() or 0
                sends = asking.poll()
    assert second_rounds == 1


def read_over_link(asking: Asking, bytes_per_ms: int, latency_ms: int = 0) -> tuple[int, bool]:
    """Read a full page. Returns its size, and whether all members were asked for it."""
    ticket = asking.core.submit([READ])
    (sender, for_page), (witness, for_hash) = asking.poll()
    assert isinstance(for_page, Query)
    assert isinstance(for_hash, Query)
    page = PageResponse(bytes(size_of(for_page)), 1)
    asking.now_ms += latency_ms
    asking.say(witness, for_hash, results(PageHash(results_hash(results(page)))))
    asking.poll()
    asking.now_ms += len(page.kvs) // bytes_per_ms
    is_widened = bool(asking.poll())
    asking.say(sender, for_page, results(page))
    asking.poll()
    assert ticket in asking.outcomes
    return len(page.kvs), is_widened


def size_of(query: object) -> int:
    assert isinstance(query, Query)
    (read,) = decode_query_body(query.body).operations
    assert isinstance(read, PageRequest)
    return read.size_bytes


@pytest.mark.parametrize("bytes_per_ms", [125, 1250])
def test_on_a_slow_link_only_the_first_page_is_asked_of_all_members(bytes_per_ms: int) -> None:
    asking = Asking()
    pages = [read_over_link(asking, bytes_per_ms, latency_ms=100) for _ in range(PAGES)]
    assert not any(is_widened for _, is_widened in pages[1:])


def test_pages_shrink_when_the_link_becomes_slow() -> None:
    asking = Asking()
    assert [read_over_link(asking, 10**6) for _ in range(4)][-1] == (MAX_PAGE_BYTES, False)
    assert [read_over_link(asking, 125) for _ in range(2)][-1] == (PAGE_BYTES_MIN, False)


@pytest.mark.parametrize("latency_ms", [0, 200])
def test_pages_grow_on_a_fast_link_however_long_it_is(latency_ms: int) -> None:
    asking = Asking()
    sizes = [read_over_link(asking, 10**6, latency_ms)[0] for _ in range(4)]
    assert sizes == [PAGE_BYTES_MIN, 4 * PAGE_BYTES_MIN, 16 * PAGE_BYTES_MIN, MAX_PAGE_BYTES]


def test_one_member_can_hold_all_pages_in_flight() -> None:
    asking = Asking()
    assert [read_over_link(asking, 10**6) for _ in range(4)][-1] == (MAX_PAGE_BYTES, False)
    for _ in range(2 * Limits().in_flight_max):
        asking.core.submit([READ])
    assert sum(size_of(query) for _, query in asking.poll()[::2]) < QUEUE_BYTES_MAX // 2
