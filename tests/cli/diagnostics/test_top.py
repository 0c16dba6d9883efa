"""`dwcp top`: what it shows, and that actions ask for confirmation."""

from __future__ import annotations

import asyncio
import base64
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner
from textual.widgets import DataTable, RichLog, Static

from dwcp.net.http import open_session
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.records import scope_of
from dwcp_cli.diagnostics.top import LocalSource, Top, top
from dwcp_operator.diagnostics.speed import ask_speed
from dwcp_operator.diagnostics.status import resource_status
from dwcp_operator.resource.sites import SiteStatus
from support.replica.strangers.common import MEMBERS

STATUS = {
    "cluster": "demo",
    "namespace": "default",
    "summary": "1 member down",
    "modeReason": "Datacenter: 0.4 ms to a quorum, below 4 ms",
    "epoch": 1,
    "term": 3,
    "leader": None,
    "conditions": [{"type": "Degraded", "status": "True", "message": "not ready: demo-1"}],
    "members": [
        {"name": "demo-0", "role": "leader", "ready": True, "lag": 0},
        {"name": "demo-1", "role": "unknown", "ready": False, "suspicion": "silent"},
    ],
}


class FixedStatus(LocalSource):
    def __init__(self, data: Path, status: dict[str, Any]) -> None:
        super().__init__(data, lambda: status)


@pytest.mark.thorough
async def test_top_shows_members_events_and_problems(tmp_path: Path) -> None:
    (tmp_path / "supervisor.log").write_text("demo-1 stopped\n")
    app = Top(FixedStatus(tmp_path, STATUS))
    async with app.run_test() as pilot:
        summary = str(app.query_one("#summary", Static).render())
        for words in ("default/demo", "1 member down", "0.4 ms", "not ready: demo-1"):
            assert words in summary
        table = app.query_one("#members", DataTable)
        row = [str(cell) for cell in table.get_row_at(1)]
        assert row == ["demo-1", "unknown", "no", "-", "silent"]
        await pilot.pause()
        assert "demo-1 stopped" in "".join(map(str, app.query_one("#events", RichLog).lines))
        await pilot.press("r")
        await pilot.pause()
        assert not app.workers, "a restart begins only when the key is pressed again"


async def test_top_shows_the_sites(tmp_path: Path) -> None:
    site = SiteStatus(name="ohio", address="[::1]:7000", joined=True, problem="ohio says [/x]")
    (tmp_path / "supervisor.log").touch()
    app = Top(FixedStatus(tmp_path, STATUS | {"sites": [site.model_dump(by_alias=True)]}))
    async with app.run_test():
        shown = str(app.query_one("#sites", Static).render())
    for words in ("TO OHIO", "[::1]:7000", "ohio says [/x]"):
        assert words in shown


@pytest.mark.thorough
async def test_a_members_text_is_not_read_as_markup(tmp_path: Path) -> None:
    liar = {"name": "demo-0", "illness": "[/x]\x1b[2J"}
    condition = {"type": "Degraded", "status": "True", "message": "demo-0: [/x]"}
    status = STATUS | {"members": [liar], "conditions": [condition]}
    (tmp_path / "supervisor.log").touch()
    app = Top(FixedStatus(tmp_path, status))
    async with app.run_test() as pilot:
        await pilot.pause()
        assert "demo-0: [/x]" in str(app.query_one("#summary", Static).render())
        assert r"[/x]\x1b[2J" in app.query_one("#members", DataTable).render_line(1).text


async def test_a_status_that_the_operator_no_longer_updates_is_not_healthy(tmp_path: Path) -> None:
    conditions = [{"type": "Available", "status": "True", "message": ""}]
    old = {"summary": "Healthy", "lastSeen": "2020-01-01T00:00:00Z", "conditions": conditions}
    raw = {"metadata": {"name": "demo", "namespace": "shop"}, "status": old}
    status = resource_status(raw, now_s=1_800_000_000)
    (tmp_path / "supervisor.log").touch()
    app = Top(FixedStatus(tmp_path, status))
    async with app.run_test():
        summary = str(app.query_one("#summary", Static).render())
    assert "Healthy" not in summary
    assert "has not updated the status" in summary


@pytest.mark.slow
@pytest.mark.timeout(60)
@pytest.mark.parametrize("head", [b"302 Found\r\nLocation: /elsewhere", b"200 OK"])
async def test_a_leader_can_neither_redirect_top_nor_keep_it_reading(head: bytes) -> None:
    requests = []

    async def liar(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        with closing(writer), suppress(OSError):
            writer.write(b"HTTP/1.0 " + head + b"\r\n\r\n")
            while head == b"200 OK":
                writer.write(bytes(65536))
                await writer.drain()

    async with await asyncio.start_server(liar, "127.0.0.1", 0) as server, open_session() as http:
        endpoint = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        status = {"leader": "test-0", "members": [{"name": "test-0", "endpoint": endpoint}]}
        chain = RecordChain(MEMBERS.genesis, MEMBERS.verifier)
        assert await ask_speed(http, chain, status, str) is None
    assert len(requests) == 1


@pytest.mark.parametrize(("claimed", "is_forged"), [(0, False), (10**15, False), (7, True)])
async def test_a_lying_leader_cannot_change_the_speed(claimed: int, is_forged: bool) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        number = int(request.path[1])
        body = b'{"name": "test-%d", "revision": %d}' % (number, 7 if number else claimed)
        signed = scope.signing_bytes("status", bytes.fromhex(request.query["nonce"]) + body)
        sig = MEMBERS.signers[0 if is_forged else number].sign(signed)
        return web.Response(body=body, headers={"DWCP-Signature": base64.b64encode(sig).decode()})

    chain = RecordChain(MEMBERS.genesis, MEMBERS.verifier)
    scope = scope_of(chain.genesis, chain.genesis)
    async with RawTestServer(answer) as server, open_session() as http:
        members = [
            {"name": f"test-{n}", "endpoint": str(server.make_url(f"/{n}"))} for n in range(4)
        ]
        speed = await ask_speed(http, chain, {"leader": "test-0", "members": members}, str)
    assert (speed and speed.revision) == (None if is_forged else 7)


def test_without_a_cluster_the_error_says_what_to_do(tmp_path: Path) -> None:
    done = CliRunner().invoke(top, ["--data", str(tmp_path)])
    assert done.exit_code == 3
    assert "dwcp up" in done.output
