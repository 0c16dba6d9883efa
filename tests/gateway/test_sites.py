"""A gateway whose client belongs to a site, and so is no administrator."""

from __future__ import annotations

import asyncio
from typing import Any

import aiohttp
import pytest
from msgspec.structs import replace

from dwcp import errors
from dwcp.driver import driver_of
from dwcp.wire.accounts import AccountsResponse, AccountsSetRequest
from support.gateway.harness import Running, running, serving
from support.gateway.json_api import b64
from support.store.sites import client, with_sites


def grow(cluster: Running, **rights: Any) -> None:
    own = replace(client("paris", **rights), key=cluster.client.public_key)
    for node in cluster.loopback.nodes:
        node.store.enter(with_sites(node.store.record, paris=[own]))


async def error_of(url: str, path: str, **body: Any) -> str:
    async with aiohttp.request("POST", f"{url}/v3/{path}", json=body) as answer:
        return "" if answer.ok else await answer.text()


async def test_a_gateway_works_within_the_rights_of_its_site() -> None:
    async with running() as cluster:
        grow(cluster)
        async with serving(cluster.client, accounts=True) as (backend, _):
            url = backend.presence.address
            assert not await error_of(url, "lease/grant", ID=7, TTL=60)
            assert not await error_of(url, "kv/put", key=b64("paris/a"), lease=7)
            assert not await error_of(url, "lock/lock", name=b64("shared/lock"), lease=7)
            assert not await error_of(url, "kv/range", key=b64("ohio/a"))
            assert not await error_of(url, "maintenance/status")
            assert not await error_of(url, "maintenance/alarm")
            assert "permission denied" in await error_of(url, "kv/put", key=b64("ohio/a"))
            assert "permission denied" in await error_of(url, "kv/compaction", revision=2)


async def test_the_first_policy_does_not_open_a_gateway_that_needed_a_login() -> None:
    async with running() as cluster:
        enable = AccountsSetRequest(1, enabled=True, data=b"{}")
        await driver_of(cluster.client).ask(enable, AccountsResponse)
        grow(cluster)
        async with serving(cluster.client, accounts=True) as (backend, _):
            assert "--users" in await error_of(
                backend.presence.address, "kv/range", key=b64("paris/a")
            )


async def test_an_open_watch_ends_with_the_right_to_read() -> None:
    async with running() as cluster, cluster.client.watch("paris/a") as watch, asyncio.timeout(20):
        await cluster.client.put("paris/a", "public")
        await anext(watch)
        grow(cluster, read=("shared/",))
        await cluster.client.put("paris/a", "secret")
        with pytest.raises(errors.Refused, match="permission denied"):
            await anext(watch)
