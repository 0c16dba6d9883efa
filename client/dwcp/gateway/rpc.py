"""gRPC for the gateway: etcd's services under etcd's names, so that its clients work unchanged.

A message is a flag (compressed or not), its length in 4 bytes, and protobuf. An answer ends with
trailers that hold the status: a number, and a text when it isn't 0.
(The page "gRPC over HTTP2" of the gRPC project.)
"""

from __future__ import annotations

import asyncio
import logging
import struct
import time
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from functools import partial
from typing import Any, Final
from urllib.parse import quote

from google.protobuf.message import DecodeError, Message

from dwcp import errors
from dwcp.gateway.backend import INTERNAL, REQUEST_BYTES_MAX, UNIMPLEMENTED, check_size, code_of
from dwcp.gateway.backends import Backends, Caller, common_name_of
from dwcp.gateway.http2 import Connection, Stream, header_block
from dwcp.gateway.json_mapping import BadMessageError
from dwcp.gateway.metrics import GatewayMetrics
from dwcp.gateway.services import METHODS, STREAMS, UNARY, Method

SHUTDOWN_S: Final = 2.0
_PREFIX: Final = struct.Struct(">BL")
_STATUS_200: Final = b"\x88"
"""RFC 7541, appendix A, entry 8."""
_HEAD: Final = _STATUS_200 + header_block((b"content-type", b"application/grpc"))
_OK: Final = header_block((b"grpc-status", b"0"))
_UNKNOWN: Final = header_block((b"grpc-status", b"2"))
_NOT_GRPC: Final = b"\x08\x03415" + header_block((b"content-type", b"text/plain"))
_MESSAGE_SAFE: Final = " !\"#$&'()*+,/:;<=>?@[\\]^`{|}"
"""Characters that need no escaping, besides letters and digits: all printable ones except `%`."""

_Work = Callable[[Stream, Method], Coroutine[Any, Any, None]]
_log = logging.getLogger(__name__)


class RpcServer:
    """Serves etcd's gRPC methods on the connections that are passed to it."""

    unary = UNARY
    streams = STREAMS

    def __init__(self, backends: Backends, metrics: GatewayMetrics) -> None:
        self._backends = backends
        self._metrics = metrics
        self._methods = {method.path.encode(): method for method in METHODS.values()}
        self._connections: set[_RpcConnection] = set()

    def connection(self) -> Connection:
        """Create the protocol object for a new connection."""
        return _RpcConnection(self._accept, self._connections)

    async def stop(self) -> None:
        """Close all connections, after a short grace period for running calls."""
        connections = list(self._connections)
        for connection in connections:
            connection.retire()
        tasks = [task for connection in connections for task in connection.tasks()]
        if tasks:
            await asyncio.wait(tasks, timeout=SHUTDOWN_S)
        for connection in connections:
            connection.close()

    def _accept(self, stream: Stream) -> None:
        if not stream.headers.get(b"content-type", b"").startswith(b"application/grpc"):
            stream.answer(_NOT_GRPC, b"HTTP/2 is for gRPC: use HTTP/1.1 for JSON\n", _UNKNOWN)
            return
        path = stream.headers.get(b":path", b"")
        method = self._methods.get(path)
        if method is None:
            _refuse(stream, UNIMPLEMENTED, f"unknown method {path.decode('utf-8', 'replace')}")
        elif method.name in self.unary:
            stream.ready_bytes = REQUEST_BYTES_MAX + _PREFIX.size
            stream.on_ready = partial(self._start, self._unary, stream, method)
        else:
            self._start(self._stream, stream, method)

    def _start(self, work: _Work, stream: Stream, method: Method) -> None:
        stream.task = asyncio.create_task(self._guarded(work, stream, method))

    async def _guarded(self, work: _Work, stream: Stream, method: Method) -> None:
        """Run a call, send its status to the client, and count it."""
        began_s = time.monotonic()
        code = 0
        try:
            await work(stream, method)
        except Exception as error:  # noqa: BLE001 the caller gets the error
            failure = code_of(error)
            if failure is None:
                _log.exception("%s failed", method.name)
                failure = INTERNAL, "internal error: see the gateway's log"
            code = failure[0]
            _refuse(stream, *failure)
        finally:
            self._metrics.answered(method.path, f"grpc-{code}", began_s)

    async def _unary(self, stream: Stream, method: Method) -> None:
        backend = await self._backends.choose(method.name, _caller(stream))
        message = _next_message(stream)
        if message is None:
            raise BadMessageError("the request has no message")
        answer = await self.unary[method.name][0](backend, decode(method, message))
        stream.answer(_HEAD, _framed(answer), _OK)

    async def _stream(self, stream: Stream, method: Method) -> None:
        backend = await self._backends.choose(method.name, _caller(stream))
        async with aclosing(
            self.streams[method.name][0](backend, _requests(stream, method))
        ) as answers:
            async for answer in answers:
                stream.answer(b"" if stream.begun else _HEAD, _framed(answer), b"")
                await stream.room()
        stream.answer(b"" if stream.begun else _HEAD, b"", _OK)


class _RpcConnection(Connection):
    """A connection that is registered with its server while it is open."""

    def __init__(self, accept: Any, living: set[_RpcConnection]) -> None:
        super().__init__(accept)
        self._living = living
        self.common_name = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._living.add(self)
        self.common_name = common_name_of(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._living.discard(self)


async def _requests(stream: Stream, method: Method) -> AsyncGenerator[Message, None]:
    """Yield the client's messages until it ends the stream."""
    while True:
        data = _next_message(stream)
        if data is not None:
            yield decode(method, data)
        elif stream.ended:
            return
        else:
            await stream.more()


def _next_message(stream: Stream) -> bytes | None:
    """Take the first buffered message, if it is complete. Raises errors.Refused."""
    if len(stream.body) < _PREFIX.size:
        return None
    compressed, size = _PREFIX.unpack_from(stream.body)
    if compressed:
        raise errors.Refused(UNIMPLEMENTED, "grpc: compressed messages are not supported")
    check_size(size)
    if len(stream.body) < _PREFIX.size + size:
        return None
    return stream.take(_PREFIX.size + size)[_PREFIX.size :]


def _framed(answer: Message) -> bytes:
    data = answer.SerializeToString()
    return _PREFIX.pack(0, len(data)) + data


def _refuse(stream: Stream, code: int, message: str) -> None:
    """End a call with an error. Headers are sent again only if none were."""
    text = quote(message, safe=_MESSAGE_SAFE).encode()
    trailers = header_block((b"grpc-status", b"%d" % code), (b"grpc-message", text))
    stream.answer(b"", b"", trailers if stream.begun else _HEAD + trailers)


def _caller(stream: Stream) -> Caller:
    """Identify the caller. etcd's clients use `token`; others may use `authorization`."""
    headers = stream.headers
    token = headers.get(b"token") or headers.get(b"authorization", b"")
    assert isinstance(stream.connection, _RpcConnection), "it was accepted here"
    return Caller(token.decode("utf-8", "replace"), stream.connection.common_name)


def decode(method: Method, data: bytes) -> Message:
    """Decode a request. Raises BadMessageError."""
    try:
        return method.request.FromString(data)
    except DecodeError as error:
        raise BadMessageError(
            f"the message is not a valid {method.request.__name__}: {error}"
        ) from None
