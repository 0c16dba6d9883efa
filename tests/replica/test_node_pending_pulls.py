"""One client's pull cannot make another client miss events."""

from __future__ import annotations

import asyncio

import pytest

from dwcp.wire.operations import PutRequest
from dwcp.wire.watch import LAST, Pull
from dwcp_replica.node.pending_pulls import PendingPulls
from replica.store.driver import ALICE, BOB, Driver, envelope


@pytest.mark.parametrize("after", [(1, LAST - 1), (2**63 - 1, LAST - 1), (2**63 - 1, LAST)])
def test_a_pull_may_begin_at_any_place(after: tuple[int, int]) -> None:
    driver, pages = Driver(), []
    driver.one(envelope(driver.open(), 1, PutRequest(b"a")))
    pulls = PendingPulls(driver.store, lambda _request, seen, _events: seen, pytest.fail)
    pulls.enter(BOB.public_key, Pull(1, b"a", b"", after), pages.append)
    asyncio.run(pulls._serve())
    assert len(pages) == (after[0] == 1)


def test_a_pull_that_fails_hides_no_event_from_the_others() -> None:
    driver = Driver()
    session = driver.open()
    pages = []

    def broken(_page: object) -> None:
        raise RuntimeError("a bug")

    pulls = PendingPulls(driver.store, lambda _request, seen, _events: seen, pytest.fail)
    pulls.enter(BOB.public_key, Pull(1, b"a", b"", (1, LAST)), broken)
    pulls.enter(ALICE.public_key, Pull(1, b"a", b"", (1, LAST)), pages.append)
    asyncio.run(pulls._serve())
    driver.one(envelope(session, 1, PutRequest(b"a")))
    with pytest.raises(RuntimeError, match="a bug"):
        asyncio.run(pulls._serve())
    driver.one(envelope(session, 2, PutRequest(b"a")))
    asyncio.run(pulls._serve())
    assert [event.kv.mod_revision for page in pages for event in page.events] == [2, 3]
