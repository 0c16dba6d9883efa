"""A client behind a slow link with a round trip of 100 ms: each connection carries a body once."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from dwcp import Client
from dwcp._client.calls import driver_of
from dwcp._session.pages import PAGE_BYTES_MIN
from dwcp.crdt.replication import exchanges
from dwcp.wire.records import ModePolicy, Parameters, Trust
from dwcp_torture.links import Links
from support.client.documents import typed
from support.client.watching import take
from support.replica.harness import Tasks
from support.replica.ports import free_port
from support.replica.wait import until

pytestmark = pytest.mark.slow
VALUE = os.urandom(400_000)
"""It takes 3.2 s at 1 Mbit/s."""


@asynccontextmanager
async def behind_proxy(
    path: Path, trust: Trust = "Byzantine"
) -> AsyncIterator[tuple[Client, Links]]:
    async with Links() as links, Tasks(path, 3 if trust == "Crash" else 4) as tasks:
        for place in tasks.places:
            place.client_proxy_port = free_port()
            await links.add(place.name, place.client_proxy_port, place.client_port)
        if trust == "Crash":
            tasks.operator.trust, tasks.operator.protocol = trust, "raft"
            tasks.operator.modes = ModePolicy(first="Datacenter")
        await tasks.bootstrap(Parameters(request_timeout_ms=20_000))
        async with Client.connect(tasks.genesis.record, tasks.client) as client:
            await client.put("large", VALUE)
            yield client, links
            assert not client.liars


@asynccontextmanager
async def carrying(
    client: Client, links: Links, size_bytes: int, mbit: float = 1
) -> AsyncIterator[None]:
    """Slow the link down, and check that the block needs little more than `size_bytes`."""
    links.rate_bps, links.delay_s, links.carried_bytes = mbit * 10**6, 0.05, 0
    yield
    await client.put("last", "")  # its replies come after any repeated ones
    print(f"{links.carried_bytes / size_bytes:.2f} times the bytes")
    assert 0.5 * size_bytes < links.carried_bytes < 1.2 * size_bytes


async def test_large_writes_go_only_to_the_leader_and_a_small_one_overtakes(tmp_path: Path) -> None:
    async with behind_proxy(tmp_path) as (client, links), carrying(client, links, 6 * len(VALUE)):
        lease = await client.lease_grant(60)
        puts = asyncio.gather(*(client.put(key, VALUE, timeout_ms=60_000) for key in "abcdef"))
        await until(lambda: links.carried_bytes > 10_000, what="the first put is under way")
        await client.lease_keep_alive(lease.id)
        assert links.carried_bytes < len(VALUE)
        await puts


@pytest.mark.parametrize(("trust", "copies"), [("Byzantine", 4), ("Crash", 1)])
async def test_a_large_read_does_not_fall_back_to_the_log(
    tmp_path: Path, trust: Trust, copies: int
) -> None:
    async with behind_proxy(tmp_path, trust) as (client, links):
        async with carrying(client, links, copies * len(VALUE)):
            await client.get("large")
        assert driver_of(client).reads == {"fast": 1}


async def test_a_large_reply_from_the_log_is_not_repeated(tmp_path: Path) -> None:
    async with behind_proxy(tmp_path) as (client, links), carrying(client, links, 4 * len(VALUE)):
        await client.put("large", "", prev_kv=True)


async def test_most_pages_of_a_list_come_from_one_member(tmp_path: Path) -> None:
    async with behind_proxy(tmp_path) as (client, links):
        await asyncio.gather(*(client.put(f"k/{n}", VALUE[:10_000]) for n in range(100)))
        # All members send the first page, and the small one with which a scan checks each page.
        async with carrying(client, links, 10**6 + 3 * (PAGE_BYTES_MIN + 15 * 10_000)):
            assert len([one async for one in client.scan("k/", "k0")]) == 100


async def test_many_watches_of_large_values_keep_their_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dwcp_torture.links.CHUNKS_MAX", 4)  # or the proxy would hold the pages
    monkeypatch.setattr("dwcp_replica.api.reply_routes.OUTLET_BYTES_MAX", 2 * 1024**2)
    async with behind_proxy(tmp_path) as (client, links), AsyncExitStack() as stack:
        sockets = [one._socket for one in driver_of(client)._connections]
        await asyncio.gather(*(client.put(f"w{n}", VALUE) for n in range(30)))
        links.rate_bps = 20 * 10**6
        wanted = (client.watch(f"w{n}", start_revision=1) for n in range(30))
        watches = await asyncio.gather(*map(stack.enter_async_context, wanted))
        for watch in watches:
            await take(watch, 1)
        assert sockets == [one._socket for one in driver_of(client)._connections]


async def test_edits_travel_once_to_and_from_each_member(tmp_path: Path) -> None:
    async with behind_proxy(tmp_path) as (client, links):
        doc = client.doc("notes")
        await doc.synced()
        # Each edit comes with two summaries and a receipt. A member that hears of it from another
        # member first sends it back.
        async with carrying(client, links, 4 * 200 * (3200 + 2200)):
            for number in range(200):
                with doc.edit() as edit:
                    edit.set(f"k{number}", "x" * 2000)
            await doc.synced(timeout_ms=60_000)
        driver_of(client).close_documents()
        async with carrying(client, links, 4 * 200 * 2200):
            doc = client.doc("notes")
            await doc.synced(timeout_ms=60_000)
            typed(doc, "last")  # its receipts come after any repeated edits
            await doc.synced(timeout_ms=60_000)


async def test_small_edits_do_not_close_the_window_of_a_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exchanges, "WINDOW_BYTES", 2048)
    monkeypatch.setattr(exchanges, "REPORT_BYTES", 512)
    async with behind_proxy(tmp_path) as (client, _):
        doc = client.doc("notes")
        for _ in range(30):
            typed(doc, "x")
            await doc.synced(timeout_ms=10_000)
