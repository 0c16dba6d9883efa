"""HTTP requests to members. A member may lie, so it must not decide where they go.

`Connector` and `_Handler` are an adapter around private parts of aiohttp. Its public API cannot
limit the answers that nobody asked for: it parses and keeps them all. test_http.py shows that, and
fails when aiohttp no longer does so.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Any, Final, cast
from weakref import WeakSet

import aiohttp
from aiohttp.abc import AbstractResolver
from aiohttp.client_proto import ResponseHandler
from aiohttp.http import HttpProcessingError

from dwcp import system
from dwcp.net.resolve import resolve
from dwcp.system import abort_transport

SLICE_BYTES: Final = 8192
_HOOKS: Final = ("set_response_params", "feed_data", "force_close", "exception")


class _Resolver(AbstractResolver):
    """Lets aiohttp look up names with `resolve`."""

    async def resolve(self, host: str, port: int = 0, family: int = 0) -> list[Any]:  # noqa: ARG002
        """See AbstractResolver. Our connectors accept both IP families."""
        same = {"hostname": host, "proto": 0, "flags": socket.AI_NUMERICHOST}
        return [
            {
                **same,
                "host": ip,
                "port": at,
                "family": socket.AF_INET6 if ":" in ip else socket.AF_INET,
            }
            for ip, at in await resolve(host, port, socket.AI_ADDRCONFIG)
        ]

    async def close(self) -> None:
        """There is nothing to close."""


class _Socket(socket.socket):
    """A socket that only aiohttp or the event loop closes, and never the garbage collector.

    After a reset before the TLS handshake, uvloop 0.23 closes the descriptor but leaves it here.
    Its number may belong to one of the application's files by now.
    """

    def __del__(self) -> None:
        self.detach()


class Connector(aiohttp.TCPConnector):
    """Leaves no socket open when it closes. `options` are those of `aiohttp.TCPConnector`.

    aiohttp forgets a connection as soon as it starts to close it, as after a timeout. But TLS then
    waits up to 30 s for the other side, and the socket leaks if the event loop ends first.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(
            resolver=_Resolver(), socket_factory=lambda to: _Socket(*to[:3]), **options
        )
        self.connected: WeakSet[_Handler] = WeakSet()
        """Weak, because uvloop does not call `connection_lost` if connecting is cancelled."""
        # If aiohttp renamed one of these, the limit would be gone without any sign.
        if not hasattr(self, "_factory") or not all(hasattr(ResponseHandler, n) for n in _HOOKS):
            raise RuntimeError(f"aiohttp {aiohttp.__version__} is not supported: install 3.14")
        self._factory = cast("Any", lambda: _Handler(self))

    async def close(self, **options: Any) -> None:
        """Abort all connections, including those that are closing."""
        while self.connected:
            abort_transport(self.connected.pop().kept_transport)
        await super().close(**options)


class _Handler(ResponseHandler):
    """Ends a connection at the second answer to a request."""

    _is_asked = _is_ended = False

    def __init__(self, connector: Connector) -> None:
        super().__init__(asyncio.get_running_loop())
        self._connector = connector

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        system.keep_alive(transport)
        self.kept_transport = transport  # `close` resets `self.transport`
        self._connector.connected.add(self)
        if self._connector.closed:
            transport.abort()

    def connection_lost(self, exc: BaseException | None) -> None:
        self._connector.connected.discard(self)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        # In slices, so that little of a flood is parsed. A call without data resumes the parser.
        for start in range(0, len(data) or 1, SLICE_BYTES):
            part = data[start : start + SLICE_BYTES]
            if not self._is_ended:
                super().data_received(part)
                # aiohttp has closed the transport if it could not parse this, and would close it
                # again. After that, asyncio can no longer abort TLS.
                if isinstance(self.exception(), HttpProcessingError):
                    self._end()

    def set_response_params(self, **options: Any) -> None:
        self._is_asked = True
        super().set_response_params(**options)

    def feed_data(self, data: Any, size: int = 0) -> None:
        if self._is_asked:
            self._is_asked = False
            super().feed_data(data, size)
        else:
            self._end()

    def _end(self) -> None:
        self._is_ended = True
        self.force_close()
        if self.transport is not None:
            abort_transport(self.transport)


def open_session(connector: Connector | None = None, **options: Any) -> aiohttp.ClientSession:
    """Open an aiohttp session that follows no redirects, also in WebSocket handshakes.

    `options` are those of `aiohttp.ClientSession`. A redirect raises `aiohttp.ClientError`.
    """
    # aiohttp has `allow_redirects` only for single requests, and middlewares only since 3.12.
    hooks = aiohttp.TraceConfig()
    hooks.on_request_redirect.append(_refuse_redirect)
    # With a shared limit, members that hang would delay the requests to all others.
    connector = connector or Connector(limit=0)
    # A member could set cookies for a whole domain, and so change the requests to other members.
    cookies = aiohttp.DummyCookieJar()
    # MemberClient has its own timeouts. Compression would let few bytes cost much memory and time.
    options = {"timeout": aiohttp.ClientTimeout(), "auto_decompress": False, **options}
    options.setdefault("headers", {"Accept-Encoding": "identity"})
    options.setdefault("skip_auto_headers", ("Accept", "User-Agent"))  # no member reads them
    return aiohttp.ClientSession(
        connector=connector, trace_configs=[hooks], cookie_jar=cookies, **options
    )


def http_session() -> aiohttp.ClientSession:
    """A session for one-off requests.

    Connections and addresses aren't reused: a replaced Pod has a new address under the same name.
    """
    return open_session(Connector(keepalive_timeout=0, use_dns_cache=False))


async def _refuse_redirect(
    _session: aiohttp.ClientSession, _context: object, redirect: aiohttp.TraceRequestRedirectParams
) -> None:
    redirect.response.close()
    raise aiohttp.ClientError(f"refused a redirect with {redirect.response.status}")
