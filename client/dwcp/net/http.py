"""Creates aiohttp sessions that are safe to use with a cluster member that may be malicious.

The sessions follow no redirects, keep no cookies and decompress nothing. They also drop a
connection that sends a response without a request. aiohttp would parse and keep all such responses,
and its public API cannot limit them. `Connector` and `_Handler` therefore use private parts of
aiohttp. A test in test_http.py fails once aiohttp no longer needs this workaround.
"""

from __future__ import annotations

import asyncio
from ssl import CertificateError, SSLContext, SSLError, create_default_context
from typing import Any, Final
from weakref import WeakSet

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.http import HttpProcessingError

from dwcp import system
from dwcp.net import dial
from dwcp.net.tls import client_context
from dwcp.system import abort_transport

SLICE_BYTES: Final = 8192
_HOOKS: Final = ("set_response_params", "feed_data", "force_close", "exception")


class Connector(aiohttp.BaseConnector):
    """Connects with `dial.connect`, and leaves no socket open when it closes.

    `ssl` and `local_addr` are as for `aiohttp.TCPConnector`, and `options` as for its base class.

    aiohttp forgets a connection as soon as it starts to close it, as after a timeout. But TLS then
    waits up to 30 s for the other side, and the socket leaks if the event loop ends first.
    """

    allowed_protocol_schema_set = frozenset({"http", "https", "ws", "wss"})

    def __init__(
        self,
        *,
        ssl: SSLContext | aiohttp.Fingerprint | bool = True,
        local_addr: tuple[str, int] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._trust = ssl
        self._source = local_addr
        self.connected: WeakSet[_Handler] = WeakSet()
        """Weak, because uvloop does not call `connection_lost` if connecting is cancelled."""
        # If aiohttp renamed one of these, the limit would be gone without any sign.
        if not all(hasattr(ResponseHandler, hook) for hook in _HOOKS):
            raise RuntimeError(f"aiohttp {aiohttp.__version__} is not supported: install 3.14")

    async def _create_connection(
        self, req: aiohttp.ClientRequest, *_: Any, **_options: Any
    ) -> ResponseHandler:
        """The method that aiohttp's documentation tells a connector to override."""
        host = req.url.raw_host or ""
        port = req.url.port or 0
        trust = self._trust if req.ssl is True else req.ssl
        tls = _context_for(trust) if req.is_ssl() else None
        pinned = trust.fingerprint if tls and isinstance(trust, aiohttp.Fingerprint) else None
        try:
            _transport, handler = await dial.connect(
                lambda: _Handler(self),
                host,
                port,
                tls=tls,
                certificate=pinned,
                server_hostname=req.server_hostname,
                local_addr=self._source,
            )
        except dial.WrongCertificateError as error:
            raise aiohttp.ServerFingerprintMismatch(
                pinned or b"", error.shown, host, port
            ) from None
        except CertificateError as error:
            raise aiohttp.ClientConnectorCertificateError(req.connection_key, error) from error
        except SSLError as error:
            raise aiohttp.ClientConnectorSSLError(req.connection_key, error) from error
        except OSError as error:
            raise aiohttp.ClientConnectorError(req.connection_key, error) from error
        return handler

    async def close(self, **options: Any) -> None:
        """Abort all connections, including those that are closing."""
        while self.connected:
            abort_transport(self.connected.pop().kept_transport)
        await super().close(**options)


def _context_for(trust: SSLContext | aiohttp.Fingerprint | bool) -> SSLContext:
    if isinstance(trust, SSLContext):
        return trust
    return create_default_context() if trust is True else client_context()


class _Handler(ResponseHandler):
    """Ends a connection at the second answer to a request."""

    _is_asked = False
    _is_ended = False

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

    Connections aren't reused: a replaced Pod has a new address under the same name.
    """
    return open_session(Connector(keepalive_timeout=0))


async def _refuse_redirect(
    _session: aiohttp.ClientSession, _context: object, redirect: aiohttp.TraceRequestRedirectParams
) -> None:
    redirect.response.close()
    raise aiohttp.ClientError(f"refused a redirect with {redirect.response.status}")
