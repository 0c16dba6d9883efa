"""A backup waits for a slow link, but not for f members that never finish."""

from __future__ import annotations

import asyncio
import base64
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from msgspec.structs import replace

from dwcp_maintenance.backups import download
from dwcp_protocol.cluster.backup import Permit
from dwcp_runtime.net.http import http_session
from dwcp_runtime.progress import Progress
from dwcp_runtime.tls.trust import pinned
from support.backups.clock import Clock
from support.client.members import Members, server_tls
from support.wait import until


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
        with pytest.raises(download.NotTakenError, match="longer than 4144 bytes"):
            await download.Downloader(http, b"", pinned, extra_bytes_max=144).backup(
                liar, tmp_path / "file", quota_bytes=2000
            )


async def test_downloads_end_even_if_no_member_finishes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(download, "time", Clock())
    app = web.Application()
    app.router.add_get("/{member}/{copy}/dwcp/v1/backup/documents", serve)
    async with members_at(app, "/0") as cluster, http_session() as http, asyncio.timeout(30):
        record = cluster.genesis
        with pytest.raises(download.NotTakenError, match="did not finish in 0 s"):
            await download.Downloader(http, b"", pinned, all_s_max=0.05).documents(record, tmp_path)


def test_a_permit_lasts_15_minutes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(download, "time", Clock(now_s=5000.5))
    cluster = Members()
    permit = download.make_permit(cluster.genesis, cluster.admin)
    expected = Permit(5_900_500, bytes(64)).signed(cluster.genesis.hash(), cluster.admin)
    assert msgspec.msgpack.decode(permit, type=Permit) == expected


@pytest.mark.thorough
async def test_other_sites_get_no_full_permit_and_may_send_only_16_mib(tmp_path: Path) -> None:
    permits = []

    async def answer(request: web.Request) -> web.Response:
        permit = base64.b64decode(request.headers[download.PERMIT_HEADER])
        permits.append(msgspec.msgpack.decode(permit, type=Permit))
        return web.Response(body=bytes(16 * 1024**2 + int(request.match_info["member"])))

    app = web.Application()
    app.router.add_get("/{member}/{path:.*}", answer)
    async with members_at(app) as cluster, http_session() as http:
        at_limit, above_limit, *_ = cluster.genesis.members
        downloader = download.Downloader(
            http, download.make_permit(cluster.genesis, cluster.admin), pinned
        )
        files = await downloader.witnesses([at_limit, above_limit], tmp_path)
        assert files.keys() == {at_limit.identity}
        assert {permit.sig for permit in permits} == {bytes(64)}

        assert await downloader.documents(
            replace(cluster.genesis, members=(above_limit,)), tmp_path
        )
        await downloader.backup(above_limit, tmp_path / "state", quota_bytes=0)
    assert (tmp_path / "state").stat().st_mode & 0o777 == 0o600
    shutil.rmtree(tmp_path)


@pytest.mark.thorough
@pytest.mark.parametrize(("late_s", "is_awaited"), [(3000, True), (3100, False)])
async def test_a_straggler_gets_three_times_as_long_as_the_others_took(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, late_s: int, *, is_awaited: bool
) -> None:
    """The third member takes 1000 s. The event loop's clock then jumps to the last answer."""
    clock = Clock(now_s=700.0)
    monkeypatch.setattr(download, "time", clock)
    monkeypatch.setattr(download, "PAUSE_S_MAX", 10**6)
    loop = asyncio.get_running_loop()
    loop_time = loop.time
    reports: list[Progress] = []

    async def let_the_downloader_react() -> None:
        for _ in range(20):
            await asyncio.sleep(0)

    async def answer(request: web.Request) -> web.Response:
        if request.match_info["member"] == "2":
            await until(lambda: len(reports) == 2, what="the quick downloads")
            await let_the_downloader_react()
            clock.sleep(1000)
        if request.match_info["member"] == "3":
            await until(lambda: len(reports) == 3, what="the other downloads")
            await let_the_downloader_react()
            monkeypatch.setattr(loop, "time", lambda: loop_time() + late_s)
            await let_the_downloader_react()
        return web.Response(body=b"documents")

    app = web.Application()
    app.router.add_get("/{member}/dwcp/v1/backup/documents", answer)
    async with members_at(app) as cluster, http_session() as http:
        downloader = download.Downloader(
            http, b"", pinned, stragglers_s=60.0, on_progress=reports.append
        )
        files = await downloader.documents(cluster.genesis, tmp_path)
    assert len(files) == (4 if is_awaited else 3)
