"""Calls a gateway with grpcio."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import grpc

from dwcp_gateway.proto import rpc_pb2 as pb
from dwcp_runtime.tls.certificates import TlsFiles

WAIT_S = 20


class WatchStream:
    """One call of Watch.Watch."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._call = channel.stream_stream(
            "/etcdserverpb.Watch/Watch",
            request_serializer=pb.WatchRequest.SerializeToString,
            response_deserializer=pb.WatchResponse.FromString,
        )()

    async def ask(self, **fields: Any) -> None:
        await self._call.write(pb.WatchRequest(**fields))

    async def create(self, key: bytes, **fields: Any) -> pb.WatchResponse:
        await self.ask(create_request=pb.WatchCreateRequest(key=key, **fields))
        return await self.next()

    async def next(self) -> pb.WatchResponse:
        async with asyncio.timeout(WAIT_S):
            response = await self._call.read()
        assert isinstance(response, pb.WatchResponse), response
        return response


def credentials_of(authority: Path, pair: TlsFiles | None) -> grpc.ChannelCredentials:
    key = pair.key.read_bytes() if pair else None
    chain = pair.certificate.read_bytes() if pair else None
    return grpc.ssl_channel_credentials(authority.read_bytes(), key, chain)
