"""HTTP requests to members. A member may lie, so it must not decide where they go."""

from __future__ import annotations

import socket
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver

from dwcp._net.resolve import resolve


class Resolver(AbstractResolver):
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


def open_session(**options: Any) -> aiohttp.ClientSession:
    """Open an aiohttp session that follows no redirects, also in WebSocket handshakes.

    `options` are those of `aiohttp.ClientSession`. A redirect raises `aiohttp.ClientError`.
    """
    # aiohttp has `allow_redirects` only for single requests, and middlewares only since 3.12.
    hooks = aiohttp.TraceConfig()
    hooks.on_request_redirect.append(_refuse_redirect)
    if "connector" not in options:
        options["connector"] = aiohttp.TCPConnector(resolver=Resolver())
    return aiohttp.ClientSession(trace_configs=[hooks], **options)


async def _refuse_redirect(
    _session: aiohttp.ClientSession, _context: object, redirect: aiohttp.TraceRequestRedirectParams
) -> None:
    redirect.response.close()
    raise aiohttp.ClientError(f"refused a redirect with {redirect.response.status}")
