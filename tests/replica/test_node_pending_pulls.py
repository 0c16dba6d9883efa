"""A waiting pull gets its event, even if a state transfer comes in between."""

from __future__ import annotations

import asyncio

import pytest

from client.loopback import Loopback, LoopbackMember
from dwcp.wire.operations import PutRequest
from dwcp.wire.watch import LAST, Page, Pull
from dwcp_replica.api.reply_routes import Answer
from dwcp_replica.node import pending_pulls


def test_a_transfer_that_interrupts_the_answers_hides_no_event(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pending_pulls, "SLICE_S_MAX", -1)

    async def scenario() -> None:
        loopback = Loopback(0)
        member = LoopbackMember(loopback, 0)
        store, pulls = member.store, member.pulls
        pages: list[Answer] = []

        def answer(page: Answer) -> None:
            pages.append(page)
            store.begin_transfer((store.applied_index, store.digest()))

        for watch in (1, 2):
            pull = Pull(watch, b"watched", b"", (store.revision, LAST))
            pulls.enter(loopback.members.client.public_key, pull, answer)
        await pulls._serve()
        store.key_store.execute(PutRequest(b"watched", b"value"), 1000)
        await pulls._serve()
        assert len(pages) == 1
        store.end_transfer()
        await pulls._serve()
        assert [isinstance(page, Page) and b"value" in page.events for page in pages] == [True] * 2

    asyncio.run(scenario())
