"""A member cannot send our requests to another address."""

from __future__ import annotations

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from dwcp._net.http import open_session


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
@pytest.mark.parametrize("method", ["get", "post", "ws_connect"])
async def test_a_redirect_is_refused(method: str, status: int) -> None:
    paths = []

    async def redirect(request: web.BaseRequest) -> web.Response:
        paths.append(request.path)
        return web.Response(status=status, headers={"Location": "/elsewhere"})

    async with RawTestServer(redirect) as server, open_session() as http:
        with pytest.raises(aiohttp.ClientError, match=f"redirect with {status}"):
            await getattr(http, method)(server.make_url("/"))
    assert paths == ["/"]
