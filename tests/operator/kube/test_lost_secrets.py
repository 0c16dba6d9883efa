"""Secrets that are deleted or damaged are repaired or reported. Members don't respond here."""

from __future__ import annotations

from collections.abc import AsyncIterator
from copy import deepcopy

import aiohttp
import pytest

from dwcp_operator.cluster import reconciler as timing
from dwcp_operator.cluster.reconciler import Reconciler
from dwcp_operator.kube.api import KubeApi
from dwcp_operator.kube.objects import secrets
from support.kube.apiserver import ApiServer, Object, serving
from support.kube.genesis_setup import platform_of, published, reconciler
from support.kube.rounds import condition, rounds
from support.kube.subjects import UID, resource, subject

pytestmark = pytest.mark.slow

ADMIN = f"demo-{UID[:8]}-admin"
KEY = f"demo-{UID[:8]}-key-batch"


class Stage:
    """A cluster whose genesis is published, and its loop."""

    def __init__(self, server: ApiServer, api: KubeApi, loop: Reconciler) -> None:
        self.server = server
        self.api = api
        self.loop = loop

    def secret(self, name: str) -> Object:
        return self.server.objects["secrets", "shop", name]

    def delete(self, name: str) -> Object:
        return self.server.objects.pop(("secrets", "shop", name))

    async def degraded(self) -> str:
        await rounds(self.loop, 1)
        message: str = condition(self.server, "Degraded")["message"]
        return message


@pytest.fixture
async def stage() -> AsyncIterator[Stage]:
    async with serving() as (server, api), aiohttp.ClientSession() as http:
        await published(server, api)
        loop = reconciler(api, http)
        await rounds(loop, 1)
        yield Stage(server, api, loop)
        await loop.close()


def spec_of(stage: Stage) -> Object:
    spec: Object = stage.server.objects["dwcpclusters", "shop", "demo"]["spec"]
    return spec


async def test_a_lost_admin_key_is_reported_and_never_replaced(stage: Stage) -> None:
    platform = platform_of(stage.api)
    await platform.read()
    assert not await platform.have_keys_changed()
    kept = stage.delete(ADMIN)
    assert await platform.have_keys_changed()
    assert timing.KEYS_S + timing.RESYNC_S < 60
    spec_of(stage)["replicas"] = 7
    assert f"{ADMIN} with the admin's key is missing" in await stage.degraded()
    stage.server.put("secrets", {**kept, "data": {}})
    assert f"{ADMIN} holds no key" in await stage.degraded()
    stage.server.put("secrets", {**kept, "metadata": {"name": ADMIN, "namespace": "shop"}})
    assert "give it the labels" in await stage.degraded()
    stage.server.put("secrets", kept)
    assert ADMIN not in await stage.degraded()
    stage.delete(ADMIN)
    del stage.server.objects["configmaps", "shop", subject().genesis_map]
    await rounds(stage.loop, 2)
    assert ADMIN not in stage.server.names("secrets")


async def test_client_keys_and_their_copies_repair_each_other(stage: Stage) -> None:
    before = {
        name: deepcopy(stage.secret(name)["data"])
        for name in (KEY, "demo-client", "demo-client-batch")
    }
    for name, data in before.items():
        for damaged in (None, dict.fromkeys(data, "eA==")):
            lost = stage.delete(name)
            if damaged is not None:
                stage.server.put("secrets", {**lost, "data": damaged})
            assert "no key" not in await stage.degraded()
            assert {name: stage.secret(name)["data"] for name in before} == before


async def test_a_new_operator_does_not_take_a_cluster_without_that_copy_for_new(
    stage: Stage,
) -> None:
    stage.delete("demo-client")
    async with aiohttp.ClientSession() as http:
        await rounds(reconciler(stage.api, http), 1)
    assert condition(stage.server, "Available")["reason"] == "QuorumLost"


async def test_a_key_without_a_true_copy_is_replaced_only_on_request(stage: Stage) -> None:
    stage.delete(KEY)
    forged = secrets.encoded({"client.key": b"00" * 32})
    stage.secret("demo-client-batch")["data"] = forged
    message = await stage.degraded()
    assert "no key for the client batch:" in message
    assert KEY not in stage.server.names("secrets")
    name, _, value = message.rpartition(" ")[2].partition("=")
    stage.server.objects["dwcpclusters", "shop", "demo"]["metadata"]["annotations"] = {name: value}
    assert "no key" not in await stage.degraded()
    assert stage.secret(KEY)["data"] != forged


async def test_the_users_secrets_are_reported(stage: Stage) -> None:
    spec_of(stage)["gateway"] = {"tls": {"secretName": "mine"}, "users": {"secretName": "people"}}
    assert (await stage.degraded()).count("names, is missing") == 2
    files = dict.fromkeys(("tls.crt", "tls.key", "ca.crt", "users"), b"x")
    for name in ("mine", "people"):
        stage.server.put("secrets", secrets.certificate(subject(), name, files))
    assert (await stage.degraded()).count("names, is damaged") == 2


async def test_a_pod_that_needs_its_lost_token_is_started_again_with_a_new_one() -> None:
    async with serving() as (server, api), aiohttp.ClientSession() as http:
        server.put("dwcpclusters", resource())
        loop = reconciler(api, http)
        await rounds(loop, 3)
        pod = ("pods", "shop", "demo-1")
        token = ("secrets", "shop", subject().token_secret("demo-1"))
        uid = server.objects[pod]["metadata"]["uid"]
        server.objects[token]["data"] = {}
        await rounds(loop, 3)
        assert server.objects[token]["data"]["token"]
        assert server.objects[pod]["metadata"]["uid"] != uid
