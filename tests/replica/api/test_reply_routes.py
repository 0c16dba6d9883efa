from __future__ import annotations

import asyncio

import pytest

from dwcp.wire.envelope import Busy, Reply
from dwcp_replica.api import reply_routes as module
from dwcp_replica.api.reply_routes import Outlet, ReplyRoutes, encode_answer
from support.replica.harness import decode_answer

REPLY = Reply(bytes(32), 1, 2, b"\x90", 0, 1, 3, bytes(64))
BUSY = Busy(bytes(32), 5, 0, 3, bytes(64))


async def test_a_reply_goes_only_to_its_clients_connections_and_to_waiting_requests() -> None:
    replies = ReplyRoutes()
    assert not replies.wants(b"a", REPLY.request)
    first, second, other = (Outlet(pytest.fail) for _ in range(3))
    with (
        replies.connected(b"a", first),
        replies.connected(b"a", second),
        replies.connected(b"b", other),
    ):
        assert replies.connections == 3
        for client, outlet in (b"a", first), (b"a", second), (b"b", other):
            replies.claim(client, 1, outlet)
        with replies.waiting(REPLY.request) as waiting:
            assert replies.wants(b"a", bytes(32))
            assert replies.wants(b"c", REPLY.request)
            assert not replies.wants(b"c", b"x" * 32)
            replies.deliver(b"a", 1, REPLY)
            assert waiting.result() == REPLY
        frames = [await first.get(), await second.get()]
        assert frames == [encode_answer(REPLY)] * 2
        other.put(encode_answer(BUSY))
        frame = await other.get()
        assert decode_answer(frame) == BUSY
    assert replies.connections == 0
    assert not replies.wants(b"a", REPLY.request)


async def test_a_send_queue_overflows_at_its_frame_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "OUTLET_FRAMES_MAX", 3)
    overflows: list[bool] = []
    outlet = Outlet(lambda: overflows.append(True))
    waiting = asyncio.create_task(outlet.get())
    await asyncio.sleep(0)
    for number in range(3):
        outlet.put(b"%d" % number)
    assert await waiting == b"0"
    outlet.put(b"3")
    assert not overflows
    outlet.put(b"4")
    outlet.put(b"5")
    assert overflows == [True]
    assert [await outlet.get() for _ in range(4)] == [b"1", b"2", b"3", b"4"]


async def test_a_send_queue_overflows_at_its_byte_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "OUTLET_BYTES_MAX", 10)
    overflows: list[bool] = []
    outlet = Outlet(lambda: overflows.append(True))
    outlet.put(bytes(6))
    assert await outlet.get() == bytes(6)
    outlet.put(bytes(10))
    assert not overflows
    outlet.put(b"x")
    assert overflows == [True]


async def test_a_reply_is_shared_only_if_all_receivers_support_shared_replies() -> None:
    replies, new, old = ReplyRoutes(), Outlet(pytest.fail), Outlet(pytest.fail)
    with replies.connected(b"a", new), replies.connected(b"a", old):
        assert not replies.may_share(b"a", 1, REPLY.request)
        replies.claim(b"a", 1, new, shared=True)
        assert replies.may_share(b"a", 1, REPLY.request)
        with replies.waiting(REPLY.request):
            assert not replies.may_share(b"a", 1, REPLY.request)
        replies.claim(b"a", 1, old)
        assert not replies.may_share(b"a", 1, REPLY.request)


async def test_a_claim_ends_with_its_connection() -> None:
    replies, stays, leaves = ReplyRoutes(), Outlet(pytest.fail), Outlet(pytest.fail)
    with replies.connected(b"a", stays):
        with replies.connected(b"a", leaves):
            replies.claim(b"a", 1, leaves)
            replies.deliver(b"a", 1, REPLY)
            assert await stays.get(lambda: b"nothing") == b"nothing"
        replies.deliver(b"a", 1, REPLY)
        assert await stays.get(lambda: b"nothing") == b"nothing", "it has asked for no session"
        replies.claim(b"a", b"the digest of its opening", stays)
        replies.deliver(b"a", 1, REPLY)
        assert await stays.get(lambda: b"nothing") == encode_answer(REPLY)
