"""Unauthenticated peers must not lock members out, or make them use much memory."""

from __future__ import annotations

import asyncio
import socket
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest

from dwcp._net.http import Connector, open_session
from dwcp_replica.frames import HELLO_BYTES_MAX, FrameSocket, encode_frames
from dwcp_replica.net.hello import PEER_PATH
from dwcp_replica.net.tls import client_context
from dwcp_runtime import listener as ports
from support.net.cluster import Dialing, Pair
from support.replica.wait import until


@pytest.mark.slow
async def test_strangers_do_not_keep_a_member_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test. An attacker without a key opens 32 silent connections to the peer port, and
    replaces each one that is closed after 5 s. A member that redialed (after a restart or a broken
    link) used to be refused as "too-many-strangers" for as long as the attack lasted."""
    monkeypatch.setattr("dwcp_replica.net.server.HELLO_TIMEOUT_S", 600.0)  # none times out
    monkeypatch.setattr(ports, "STRANGERS", replace(ports.STRANGERS, connections=32))
    pair = Pair(tmp_path)

    url = f"wss://127.0.0.1:{pair.port}{PEER_PATH}"
    async with pair.listener() as listener, AsyncExitStack() as strangers:
        session = await strangers.enter_async_context(open_session())
        for _ in range(32):
            ws = await session.ws_connect(url, ssl=client_context())
            strangers.push_async_callback(ws.close)
        async with Dialing(pair.client):
            await until(lambda: listener.server.connected(1), what="the member")


@pytest.mark.linux
async def test_strangers_do_not_evict_a_members_handshake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A distant member needs a round trip to answer the challenge. Strangers come meanwhile."""
    monkeypatch.setattr("dwcp_replica.net.server.HELLO_TIMEOUT_S", 600.0)
    monkeypatch.setattr(ports, "STRANGERS", replace(ports.STRANGERS, connections=16))
    pair = Pair(tmp_path)

    url = f"wss://127.0.0.1:{pair.port}{PEER_PATH}"
    elsewhere = Connector(local_addr=("127.0.0.2", 0))
    async with (
        pair.listener() as listener,
        open_session() as session,
        aiohttp.ClientSession(connector=elsewhere) as strangers,
        session.ws_connect(url, ssl=client_context()) as member,
    ):
        challenge = await member.receive_bytes(timeout=20)
        waiting = [await strangers.ws_connect(url, ssl=client_context()) for _ in range(40)]
        await member.send_bytes(pair.hello(challenge))
        await until(lambda: listener.server.connected(1), what="the member")
        assert listener.seen.refused["too-many-connections"] == len(waiting) + 1 - 16


async def test_a_large_first_frame_is_refused_by_its_header(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dwcp_replica.net.server.HELLO_TIMEOUT_S", 600.0)
    pair = Pair(tmp_path)

    url = f"wss://127.0.0.1:{pair.port}{PEER_PATH}"
    async with (
        pair.listener() as listener,
        open_session() as session,
        session.ws_connect(url, ssl=client_context()) as ws,
    ):
        await ws.receive_bytes(timeout=20)
        unfinished = encode_frames([bytes(HELLO_BYTES_MAX + 1)], masked=True)[:-1]
        ws._writer.transport.write(unfinished)
        await until(lambda: listener.seen.refused["hello-oversize"], what="the refusal")


async def test_nothing_is_read_between_the_first_frame_and_serving() -> None:
    """A member can prolong that gap, because its older connection has half a second to close."""
    frames = [b"hello", *[bytes(100_000)] * 40]

    ours, theirs = socket.socketpair()
    loop = asyncio.get_running_loop()
    transport, _ = await loop.connect_accepted_socket(asyncio.Protocol, ours)
    sender, _ = await loop.connect_accepted_socket(asyncio.Protocol, theirs)
    served = FrameSocket(transport, 100_000, 60.0)
    sender.write(encode_frames(frames, masked=True))
    taken = [await served.receive_hello(5.0)]
    await until(lambda: not transport.is_reading(), what="a pause")
    assert sender.get_write_buffer_size() > 0
    serving = asyncio.create_task(served.serve(taken.append))
    await until(lambda: taken == frames, what="all frames")
    sender.close()
    await serving
