"""Members that an earlier operator created without TLS, against the fake API server."""

from __future__ import annotations

from typing import Any

import aiohttp

from dwcp_operator.cluster.metrics import OperatorMetrics
from dwcp_operator.cluster.reconciler import Reconciler
from dwcp_operator.kube.api import KubeApi
from dwcp_operator.kube.objects.pod import scheme_of
from support.kube.apiserver import ApiServer, serving
from support.kube.genesis_setup import IDENTITIES, platform_of, reconciler, refreshed
from support.kube.plain_cluster import earlier_platform
from support.kube.rounds import condition, rounds, status_of
from support.kube.subjects import resource, subject


def schemes(server: ApiServer) -> list[str]:
    pods = [body for (kind, _, _), body in sorted(server.objects.items()) if kind == "pods"]
    for pod in pods:
        probe = pod["spec"]["containers"][0]["readinessProbe"]["httpGet"]
        assert probe["scheme"].lower() == scheme_of(pod)
    return [scheme_of(pod) for pod in pods]


def evictions(server: ApiServer) -> int:
    return sum(write.endswith("/eviction") for write in server.writes)


async def begin(server: ApiServer, api: KubeApi, http: Any, *, plain_pods: bool = True) -> None:
    """Create Pods, and a genesis with http:// addresses."""
    server.put("dwcpclusters", resource())
    earlier = earlier_platform(api, http)
    first = earlier if plain_pods else platform_of(api, http)
    await rounds(Reconciler(first, http, OperatorMetrics()), 3)
    genesis = await refreshed(earlier)
    earlier.set_members(None, ())
    await genesis.create(IDENTITIES)


async def test_a_member_keeps_the_scheme_of_its_record_and_the_status_says_so() -> None:
    async with serving() as (server, api), aiohttp.ClientSession() as http:
        await begin(server, api, http)
        del server.objects["pods", "shop", "demo-1"]
        await rounds(reconciler(api, http), 3)
        assert (schemes(server), evictions(server)) == (["http"] * 4, 0)
        encrypted = condition(server, "Encrypted")
        assert (encrypted["status"], encrypted["reason"]) == ("False", "PlainText")
        assert "demo-0, demo-1, demo-2, demo-3 without TLS: set spec.tls" in encrypted["message"]


async def test_the_status_gives_the_schemes_until_the_newest_record_is_known() -> None:
    async with serving() as (server, api), aiohttp.ClientSession() as http:
        await begin(server, api, http)
        await rounds(reconciler(api, http), 1)
        status_of(server)["membership"]["epoch"] = 3
        status_of(server)["members"][2]["endpoint"] = subject().client_url("demo-2")
        for name in IDENTITIES:
            del server.objects["pods", "shop", name]
        await rounds(reconciler(api, http), 2)
        assert schemes(server) == ["http", "http", "https", "http"]


async def test_no_plain_member_is_restarted_because_the_genesis_is_missing() -> None:
    async with serving() as (server, api), aiohttp.ClientSession() as http:
        await begin(server, api, http)
        del server.objects["configmaps", "shop", subject().genesis_map]
        await rounds(reconciler(api, http), 3)
        assert evictions(server) == 0
        assert condition(server, "Encrypted")["status"] == "Unknown"


async def test_adopted_members_are_restarted_with_the_scheme_of_their_record() -> None:
    """Their Pods start before the operator knows the record."""
    async with serving() as (server, api), aiohttp.ClientSession() as http:
        await begin(server, api, http, plain_pods=False)
        assert schemes(server) == ["https"] * 4
        await rounds(reconciler(api, http), 4)
        assert (schemes(server), evictions(server)) == (["http"] * 4, 4)
