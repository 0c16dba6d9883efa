# ruff: noqa: SLF001
"""Access to the bytes below an aiohttp WebSocket, which aiohttp does not offer."""

import asyncio

from aiohttp import ClientWebSocketResponse, web


def transport_of(socket: ClientWebSocketResponse | web.WebSocketResponse) -> asyncio.Transport:
    return socket._writer.transport
