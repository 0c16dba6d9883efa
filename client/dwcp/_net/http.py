"""HTTP requests to members. A member may lie, so it must not decide where they go."""

from __future__ import annotations

from typing import Any

import aiohttp


def open_session(**options: Any) -> aiohttp.ClientSession:
    """Open an aiohttp session that follows no redirects, also in WebSocket handshakes.

    `options` are those of `aiohttp.ClientSession`. A redirect raises `aiohttp.ClientError`.
    """
    # aiohttp has `allow_redirects` only for single requests, and middlewares only since 3.12.
    hooks = aiohttp.TraceConfig()
    hooks.on_request_redirect.append(_refuse_redirect)
    return aiohttp.ClientSession(trace_configs=[hooks], **options)


async def _refuse_redirect(
    _session: aiohttp.ClientSession, _context: object, redirect: aiohttp.TraceRequestRedirectParams
) -> None:
    redirect.response.close()
    raise aiohttp.ClientError(f"refused a redirect with {redirect.response.status}")
