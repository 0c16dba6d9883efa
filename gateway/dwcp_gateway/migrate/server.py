"""The proxy's port, with etcd's API, and the port on which `dwcp migrate` controls it.

    GET  /status
    POST /reads?percent=N   let DWCP answer a part of the reads
    POST /compare           compare all keys of both stores by hash
    POST /cut-over, /roll-back, /finish

A refused step is answered with 409 and the reason.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import msgspec
from aiohttp import web
from google.protobuf.message import Message

from dwcp import errors
from dwcp_gateway.auth.tokens import Caller
from dwcp_gateway.backends import Backends
from dwcp_gateway.grpc.rpc import RpcServer
from dwcp_gateway.health import Checked, Health
from dwcp_gateway.http.server import JsonServer
from dwcp_gateway.metrics import GatewayMetrics
from dwcp_gateway.migrate.endpoints import Sides
from dwcp_gateway.migrate.proxy import Proxy
from dwcp_gateway.migrate.stores import MigrationError, header_of, open_stores
from dwcp_gateway.port import open_port, url_of
from dwcp_gateway.process import ALL_ADDRESSES, stop_on_signal
from dwcp_gateway.services.methods import STREAMS, UNARY, Direct, Stream, Unary
from dwcp_runtime.certificates import TlsFiles
from dwcp_runtime.metrics import metrics_response

STATUS_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class _Client:
    """A caller of the proxy. It takes the place of a gateway's Backend."""

    proxy: Proxy
    token: str
    dialed: str


class _Clients(Backends):
    """Admits every caller with its token. The stores check the token."""

    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy
        self.health, self.presence = Health(self._check), proxy.presence

    async def _check(self, *, serializable: bool) -> Checked:  # noqa: ARG002 both alike
        try:
            await header_of(self._proxy.roles.leader)
        except errors.DWCPError as error:
            return Checked(str(error))
        return Checked()

    async def choose(self, method: str, caller: Caller) -> Any:  # noqa: ARG002 all methods are alike
        """Return the caller, for any method."""
        return _Client(self._proxy, caller.token, caller.dialed)


async def _call(method: str, client: _Client, request: Message) -> Message:
    answer: Message = await client.proxy.call(method, request, client.token, client.dialed)
    return answer


def _stream(
    method: str, client: _Client, requests: AsyncIterator[Any]
) -> AsyncGenerator[Message, None]:
    match method:
        case "Watch.Watch":
            return client.proxy.watch(requests, client.token)
        case "Lease.LeaseKeepAlive":
            return client.proxy.keep_alive(requests, client.token)
        case _:
            return client.proxy.stream(method, requests, client.token)


_UNARY: Final[dict[str, tuple[Unary, str]]] = {
    name: (partial(_call, name), paths) for name, (_, paths) in UNARY.items()
}
_STREAMS: Final[dict[str, tuple[Stream, str]]] = {
    name: (partial(_stream, name), paths) for name, (_, paths) in STREAMS.items()
}


class _Rpc(RpcServer):
    """etcd's API over gRPC."""

    unary = _UNARY
    streams = _STREAMS
    direct: Mapping[str, Direct] = {}


class _Http(JsonServer):
    """etcd's JSON API, health and metrics."""

    unary = _UNARY
    streams = _STREAMS

    async def _show_metrics(self, _request: web.Request) -> web.Response:
        self._metrics.has_leader.set(not self._backends.presence.is_lost)
        return metrics_response(self._metrics.registry)


def servers(proxy: Proxy) -> tuple[web.AppRunner, RpcServer]:
    """The proxy's HTTP/1 and gRPC servers, for `dwcp_gateway.port.open_port`."""
    clients, metrics = _Clients(proxy), GatewayMetrics()
    return _Http(clients, metrics).runner(), _Rpc(clients, metrics)


class Status(msgspec.Struct, frozen=True):
    """The status of a migration.

    leader: the store that answers writes, `etcd` or `DWCP`
    following: the other store has all keys, and gets changes as they happen
    lag: revisions that it doesn't have yet
    progress: how far the copy is, if it isn't following
    problem: why it isn't following, or that the leader doesn't answer
    reads_*: the share of reads that DWCP answers before it leads, and how they ended
    pause_ms: how long writes waited at the last cut-over or roll-back
    """

    leader: str
    finished: bool
    following: bool
    lag: int
    progress: str
    problem: str
    reads_percent: int
    reads_moved: int
    reads_late: int
    reads_different: int
    pause_ms: int


async def status(proxy: Proxy) -> Status:
    """The current status."""
    follower, reads = proxy.follower, proxy.reads
    newest, problem = follower.revision, follower.problem
    try:
        async with asyncio.timeout(STATUS_S):
            newest = (await header_of(proxy.roles.leader)).revision
    except (errors.DWCPError, TimeoutError):
        problem = f"{proxy.roles.leader.name} doesn't answer"
    following = follower.revision > 0
    return Status(
        leader=proxy.roles.leader.name,
        finished=proxy.finished,
        following=following,
        lag=max(newest - follower.revision, 0) if following else newest,
        progress="" if following else follower.progress.text(),
        problem=problem,
        reads_percent=reads.percent,
        reads_moved=reads.moved,
        reads_late=reads.late,
        reads_different=reads.different,
        pause_ms=round(proxy.pause_s * 1000),
    )


async def serve(
    sides: Sides,
    listen: tuple[str, int],
    advertise: str,
    tls: TlsFiles | None,
    control: tuple[str, int],
    on_ready: Callable[[Proxy], None],
) -> None:
    """Run the proxy until SIGTERM or SIGINT. Raises MigrationError, errors.DWCPError, OSError."""
    stop = stop_on_signal()
    async with AsyncExitStack() as stack:
        etcd, dwcp = await stack.enter_async_context(open_stores(sides))
        proxy = await stack.enter_async_context(
            Proxy(etcd, dwcp, advertise or url_of(*listen, tls))
        )
        proxy.presence.advertises_dialed = not advertise and listen[0] in ALL_ADDRESSES
        stack.callback(asyncio.create_task(proxy.check_leader()).cancel)
        http, rpc = servers(proxy)
        rpc.metrics.tls.others = sides.certificates()
        await stack.enter_async_context(open_port(http, rpc, *listen, tls))
        runner = _control_runner(proxy)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, *control).start()
        on_ready(proxy)
        await stop.wait()


def _control_runner(proxy: Proxy) -> web.AppRunner:
    """The aiohttp runner for the control port."""

    async def show(_request: web.Request) -> Any:
        return await status(proxy)

    async def reads(request: web.Request) -> Any:
        if proxy.dwcp_leads:
            raise MigrationError("DWCP leads, and answers all reads")
        percent = request.query.get("percent", "")
        if not (percent.isascii() and percent.isdigit() and int(percent) <= 100):
            raise MigrationError("`percent` is a number from 0 to 100")
        proxy.reads.percent = int(percent)
        return await status(proxy)

    async def compare(_request: web.Request) -> Any:
        leader, follower = await proxy.compare()
        return {"equal": leader.equals(follower), "leader": leader, "follower": follower}

    def step(act: Callable[[], Awaitable[None]]) -> Callable[[web.Request], Awaitable[Any]]:
        async def run(_request: web.Request) -> Any:
            await act()
            return await status(proxy)

        return run

    app = web.Application()
    app.router.add_get("/status", _json_handler(show))
    for path, act in (
        ("/reads", reads),
        ("/compare", compare),
        ("/cut-over", step(proxy.cut_over)),
        ("/roll-back", step(proxy.roll_back)),
        ("/finish", step(proxy.finish)),
    ):
        app.router.add_post(path, _json_handler(act))
    return web.AppRunner(app, access_log=None)


def _json_handler(
    act: Callable[[web.Request], Awaitable[Any]],
) -> Callable[[web.Request], Awaitable[web.Response]]:
    """Wrap a step in a handler that answers in JSON, with 409 if the step is refused."""

    async def run(request: web.Request) -> web.Response:
        # The control port has no login, so any web page could reach it through a local browser.
        if "Origin" in request.headers:
            raise web.HTTPForbidden(text="web pages can't control a migration")
        code = 200
        try:
            body = await act(request)
        except (MigrationError, errors.DWCPError, TimeoutError) as error:
            code, body = 409, {"error": str(error) or "a store didn't answer in time"}
        return web.Response(
            body=msgspec.json.encode(body), status=code, content_type="application/json"
        )

    return run
