"""A backup waits for a slow link, but not for f members that never finish."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from dwcp.net.http import http_session
from dwcp.net.tls import pinned
from dwcp_operator.backups import download
from support.client.members import Members, server_tls


@asynccontextmanager
async def members_at(app: web.Application, prefix: str = "") -> AsyncIterator[Members]:
    """Four members on one server. Their paths begin with the prefix and their number."""
    server = TestServer(app)
    (tls, certificate) = server_tls(0)
    await server.start_server(ssl=tls)
    async with server:
        urls = [str(server.make_url(f"{prefix}/{n}")) for n in range(4)]
        yield Members(urls=urls, certificates=(certificate,) * 4)


async def serve(request: web.Request) -> web.StreamResponse:
    """Send 100 kB/s. Member 0 never stops."""
    response = web.StreamResponse()
    await response.prepare(request)
    for _ in range(10**6 if request.match_info["member"] == "0" else 10):
        await response.write(bytes(1000))
        await asyncio.sleep(0.01)
    return response


@pytest.mark.thorough
async def test_only_the_last_f_members_have_a_time_limit(tmp_path: Path) -> None:
    app = web.Application()
    app.router.add_get("/{member}/dwcp/v1/backup/witness", serve)
    async with members_at(app) as cluster, http_session() as http, asyncio.timeout(30):
        members = list(cluster.genesis.members)
        permit = download.make_permit(cluster.genesis, cluster.client)
        files = await download.Downloader(http, permit, pinned, stragglers_s=0.01).witnesses(
            members, tmp_path, 1
        )
    assert files.keys() == {member.identity for member in members[1:]}


async def test_an_endless_backup_ends_at_twice_the_quota(tmp_path: Path) -> None:
    app = web.Application()
    app.router.add_get("/{member}/dwcp/v1/backup", serve)
    async with members_at(app) as cluster, http_session() as http, asyncio.timeout(30):
        liar = cluster.genesis.members[0]
        with pytest.raises(download.NotTakenError, match="longer than 4000 bytes"):
            await download.Downloader(http, b"", pinned, extra_bytes_max=0).backup(
                liar, tmp_path / "file", quota_bytes=2000
            )


async def test_downloads_end_even_if_no_member_finishes(tmp_path: Path) -> None:
    app = web.Application()
    app.router.add_get("/{member}/{copy}/dwcp/v1/backup/documents", serve)
    async with members_at(app, "/0") as cluster, http_session() as http, asyncio.timeout(30):
        record = cluster.genesis
        with pytest.raises(download.NotTakenError, match="did not finish"):
            await download.Downloader(http, b"", pinned, all_s_max=0.05).documents(record, tmp_path)
