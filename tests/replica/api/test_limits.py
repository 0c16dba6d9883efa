"""What an honest client sees at a member's limits, and what the member reports."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dwcp import Client, Code, errors
from dwcp._client.calls import driver_of
from dwcp.documents._sync import synchronizer
from dwcp.wire.operations import Failure
from dwcp_replica.api import connect
from dwcp_replica.node.clients import pending_pulls
from dwcp_replica.store import failures, sessions
from dwcp_runtime import refusals
from support.replica.harness import Tasks, refusal_metric

OWNER = "client/client-0"


def client_of(cluster: Tasks) -> Client:
    return Client.connect(cluster.genesis.record, cluster.client)


async def counted(cluster: Tasks, limit: str) -> None:
    http, name = cluster.http, refusal_metric(limit, OWNER)
    await http.eventually(lambda: http.metric(cluster.places[0], name), what=name)


@pytest.mark.slow
async def test_a_client_beyond_the_limit_of_connections_is_told_and_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connect, "CONNECTIONS_MAX", 1)
    monkeypatch.setattr(refusals, "LASTING_S", 7)
    async with Tasks(tmp_path) as cluster:
        await cluster.bootstrap()
        http, place = cluster.http, cluster.places[0]

        async def is_connected() -> bool:
            return all([await http.metric(p, "dwcp_client_connections") for p in cluster.places])

        async def is_reported() -> bool:
            return (await http.status(place))["refusing"] == [f"too-many-connections ({OWNER})"]

        async with client_of(cluster) as first:
            await http.eventually(is_connected, what="the first client is connected")
            async with client_of(cluster) as second:
                await http.eventually(is_reported, what="lasting refusals", seconds=60)
                assert await http.metric(place, refusal_metric("too-many-connections", OWNER)) < 30
                with pytest.raises(errors.DWCPError, match="too many connections"):
                    await second.put("k", "v", timeout_ms=100)
                await first.close()
                await second.put("k", "v", timeout_ms=60_000)


@pytest.mark.asyncio(loop_scope="module")
async def test_a_watch_beyond_the_limit_ends_with_an_error(
    shared_cluster: Tasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with client_of(shared_cluster) as client, asyncio.timeout(30):

        async def first_key() -> bytes:
            async with driver_of(client).watch(b"k", start_revision=1) as watch:
                return (await anext(watch)).events[0].kv.key

        await client.put("k", "v")
        with monkeypatch.context() as patch:
            patch.setattr(pending_pulls, "PULLS_MAX", 0)
            with pytest.raises(errors.Refused, match="too many watches") as refused:
                await first_key()
        assert refused.value.code == Code.RESOURCE_EXHAUSTED
        assert await first_key() == b"k"
        assert not client.liars
    await counted(shared_cluster, "watches")


@pytest.mark.asyncio(loop_scope="module")
async def test_refusals_of_the_store_are_counted_for_their_owner(
    shared_cluster: Tasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with client_of(shared_cluster) as client:
        for replica in shared_cluster.running.values():
            monkeypatch.setattr(replica.running.store.key_store.leases, "_per_site", 0)
        with pytest.raises(errors.Refused, match="leases"):
            await client.lease_grant(ttl_s=60)
    await counted(shared_cluster, "leases")
    monkeypatch.setattr(sessions, "SESSION_BYTES", 2**40)
    async with client_of(shared_cluster) as client:
        with pytest.raises(errors.Refused, match="too many sessions"):
            await client.put("k", "v")
    await counted(shared_cluster, "sessions")


@pytest.mark.asyncio(loop_scope="module")
async def test_a_document_that_members_would_not_sync_is_not_opened(
    shared_cluster: Tasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(synchronizer, "OPENED_MAX", 1)
    async with client_of(shared_cluster) as client:
        client.doc("first")
        with pytest.raises(errors.Refused, match="use a new client"):
            client.doc("second")
        client.doc("first")


@pytest.mark.parametrize(
    ("failure", "limit"),
    [
        (failures.NO_SPACE, "store-quota"),
        (failures.prefix_full("leases/", 1), "store-quota"),
        (failures.too_many_leases(1), "leases"),
        (failures.OVER_BUDGET, "too-large"),
    ],
)
def test_a_failure_names_its_limit(failure: Failure, limit: str) -> None:
    assert failures.limit_of(failure) == limit
