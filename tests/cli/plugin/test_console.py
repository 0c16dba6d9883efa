"""Only the address that `kubectl dwcp console` prints leads to the console."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from urllib.parse import urljoin, urlsplit

import aiohttp
import pytest

from dwcp_operator.kube.console.personal import serve_personal

pytestmark = pytest.mark.slow


async def test_the_key_is_in_no_cookie_and_in_no_answer_to_a_stranger() -> None:
    ready: asyncio.Future[str] = asyncio.Future()
    server = asyncio.create_task(serve_personal("/none", "shop", "demo", 0, ready.set_result))
    url = await asyncio.wait_for(ready, 30)
    key = urlsplit(url).path.strip("/")
    paths = {"": 200, "api/login": 405, "/": 403, "/console/": 404, f"/{key[1:]}/": 404}
    async with aiohttp.ClientSession() as http:
        for path, status in paths.items():
            async with http.get(urljoin(url, path)) as response:
                assert response.status == status, path
                assert "Set-Cookie" not in response.headers
                assert key not in f"{response.headers}{await response.text()}"
        async with http.get(url, headers={"Host": "rebound.example"}) as response:
            assert response.status == 403
    server.cancel()
    with suppress(asyncio.CancelledError):
        await server
