"""The operator's own request, sent to real stores over real connections."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from dwcp import Client, Limits
from dwcp.limits import Backoff
from dwcp.wire.envelope import decode_body
from dwcp_operator.cluster import request_check
from dwcp_operator.cluster.request_check import RequestCheck
from dwcp_operator.plan.observation import RequestResult
from dwcp_replica.store import SessionLimits, Store
from dwcp_replica.store.limits import StoreLimits
from support.client.loopback import Loopback, altered
from support.client.members import signer

ONE_SESSION = StoreLimits(sessions=SessionLimits(per_client=1))


@pytest.fixture
async def cluster() -> AsyncIterator[Loopback]:
    async with Loopback(1000, others=("web", "batch")) as started:
        for node in started.nodes:
            node.be(Store(started.members.genesis, limits=ONE_SESSION))
        yield started


def connect(cluster: Loopback, name: str) -> Client:
    return Client.connect(cluster.members.genesis, signer(name), limits=Limits(retry_ms=20))


def check_of(cluster: Loopback, names: list[str]) -> RequestCheck:
    return RequestCheck(lambda: names, lambda name: connect(cluster, name), every_s=0)


async def problem(check: RequestCheck) -> str | None:
    await check.run(request_timeout_ms=10_000)
    assert check.result is not None
    return check.result.problem


async def test_a_check_fails_only_if_every_client_is_refused(cluster: Loopback) -> None:
    check = check_of(cluster, ["web", "batch"])
    async with connect(cluster, "web") as web, connect(cluster, "batch") as batch:
        await web.put("k", "v")
        assert await problem(check) is None
        await batch.put("k", "v")
        assert "open sessions, the most allowed" in str(await problem(check))


async def test_a_change_of_the_key_is_no_outage_unless_it_lasts(
    cluster: Loopback, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_check, "RETRY", Backoff(0, 0))
    names = ["web"]
    check = check_of(cluster, names)
    assert await problem(check) is None
    names[0] = "a key that no epoch names yet"
    assert await problem(check) is None
    monkeypatch.setattr(request_check, "NEW_KEY_S_MAX", 0)
    assert "is not a client" in str(await problem(check))


async def test_checks_that_time_out_do_not_use_up_the_sessions(
    cluster: Loopback, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_check, "TIMEOUT_MS_MIN", 0)
    monkeypatch.setattr(request_check, "RETRY", Backoff(0, 0))
    for node in cluster.nodes:
        node.alter = altered(request=bytes(32))  # requests are executed, but never answered
    check, failures = check_of(cluster, ["web"]), list[RequestResult]()
    async with asyncio.timeout(20):
        while len(failures) < 3:
            check.start_if_due(request_timeout_ms=50)
            is_new = not any(one is check.result for one in failures)
            # On a busy machine, the first attempts time out before the session is opened.
            if check.result is not None and is_new and cluster.log:
                failures.append(check.result)
            await asyncio.sleep(0.01)
    await check.close()
    assert {one.problem for one in failures} == {"it got no answer within 0.15 s"}
    envelopes = [envelope for batch in cluster.log for envelope in batch.envelopes]
    assert sum(decode_body(envelope.body).session == 0 for envelope in envelopes) == 1
