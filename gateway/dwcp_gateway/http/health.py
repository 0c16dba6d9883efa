"""The gateway's health checks and metrics endpoint.

    GET /livez    the process runs: 200
    GET /readyz   the certificates are valid, and enough replicas answer a read: 200, else 503
    GET /metrics  Prometheus metrics

The probes have their own plain HTTP port, because a kubelet has no client certificate.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec
from aiohttp import web
from prometheus_client import generate_latest
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4

from dwcp import errors
from dwcp_gateway.auth.account_store import UNKNOWN
from dwcp_gateway.backend import Backend
from dwcp_gateway.metrics import GatewayMetrics
from dwcp_runtime.http_server import runner_of
from dwcp_runtime.probe_settings import QUERY
from dwcp_runtime.readiness import KubeletProbes

HEALTH_TIMEOUT_MS: Final = 3000
CHECK_GAP_S: Final = 0.1
SHUTDOWN_S: Final = 0.5


class SharedCheck:
    """Starts a check at most once in CHECK_GAP_S, because anybody may ask for one.

    A caller gets the result of a check that began after it asked, so no answer is stale.
    """

    def __init__(self, check: Callable[[], Awaitable[str | None]]) -> None:
        self._check = check
        self._next: asyncio.Task[str | None] | None = None
        self._due_s = 0.0

    async def result(self) -> str | None:
        """Wait for the next check."""
        if self._next is None:
            self._next = asyncio.create_task(self._run())
        return await asyncio.shield(self._next)

    async def _run(self) -> str | None:
        await asyncio.sleep(self._due_s - time.monotonic())
        self._next, self._due_s = None, time.monotonic() + CHECK_GAP_S
        return await self._check()


async def why_unhealthy(backend: Backend, *, serializable: bool) -> str | None:
    """Try a request through the log, or a serializable read. Returns why it failed, or None.

    A linearizable read would not do: members that cannot write may still answer it. A refusal
    counts as success, because the gateway's client may lack the permission.
    """
    try:
        if (store := backend.accounts) is not None:
            async with asyncio.timeout(HEALTH_TIMEOUT_MS / 1000):
                await store.wait_until_known()
            store.current()
    except (errors.DWCPError, TimeoutError) as error:  # then no caller gets an answer
        return str(error) or UNKNOWN
    try:
        if serializable:
            await backend.client.range(
                b"health", count_only=True, serializable=True, timeout_ms=HEALTH_TIMEOUT_MS
            )
        else:
            await backend.client.store_status(timeout_ms=HEALTH_TIMEOUT_MS)
    except errors.Refused:
        return None
    except errors.DWCPError as error:
        return str(error)
    return None


def show_metrics(backend: Backend, metrics: GatewayMetrics) -> web.Response:
    """Serve the metrics for Prometheus."""
    metrics.update(backend.client)
    text = generate_latest(metrics.registry)
    return web.Response(body=text, headers={"Content-Type": CONTENT_TYPE_PLAIN_0_0_4})


def probes_runner(
    backend: Backend, metrics: GatewayMetrics, kubelet: KubeletProbes
) -> web.AppRunner:
    """The aiohttp runner for the probes, for an `HttpServer`."""
    check = SharedCheck(partial(why_unhealthy, backend, serializable=True))

    async def livez(_request: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def why_not() -> str | None:
        return metrics.tls.problem() or await check.result()

    async def readyz(request: web.Request) -> web.Response:
        reason = await (kubelet.answer(why_not) if QUERY in request.query else why_not())
        body = msgspec.json.encode({"ready": reason is None, "reason": reason or ""})
        status = 200 if reason is None else 503
        return web.Response(body=body, status=status, content_type="application/json")

    async def scrape(_request: web.Request) -> web.Response:
        return show_metrics(backend, metrics)

    app = web.Application()
    app.router.add_get("/livez", livez)
    app.router.add_get("/readyz", readyz)
    app.router.add_get("/metrics", scrape)
    return runner_of(app, SHUTDOWN_S)
