"""`dwcp top`: what it shows, and that actions ask for confirmation."""

from __future__ import annotations

import json
from pathlib import Path

from click.testing import CliRunner
from textual.widgets import DataTable, RichLog, Static

from dwcp_cli.diagnostics.top import LocalSource, Top, top

STATUS = {
    "cluster": "demo",
    "namespace": "default",
    "summary": "1 member down",
    "modeReason": "Datacenter: 0.4 ms to a quorum, below 4 ms",
    "epoch": 1,
    "view": 3,
    "primary": None,
    "conditions": [{"type": "Degraded", "status": "True", "message": "not ready: demo-1"}],
    "members": [
        {"name": "demo-0", "role": "leader", "ready": True, "healthy": True, "lag": 0},
        {"name": "demo-1", "role": "unknown", "ready": False, "suspicion": "silent"},
    ],
}


async def test_top_shows_members_events_and_problems(tmp_path: Path) -> None:
    (tmp_path / "status.json").write_text(json.dumps(STATUS))
    (tmp_path / "supervisor.log").write_text("demo-1 stopped\n")
    app = Top(LocalSource(tmp_path))
    async with app.run_test() as pilot:
        summary = str(app.query_one("#summary", Static).render())
        for words in ("default/demo", "1 member down", "0.4 ms", "not ready: demo-1"):
            assert words in summary
        table = app.query_one("#members", DataTable)
        row = [str(cell) for cell in table.get_row_at(1)]
        assert row == ["demo-1", "unknown", "no", "-", "-", "-", "silent"]
        await pilot.pause()
        assert "demo-1 stopped" in "".join(map(str, app.query_one("#events", RichLog).lines))
        await pilot.press("r")
        await pilot.pause()
        assert not app.workers, "a restart begins only when the key is pressed again"


async def test_a_members_text_is_not_read_as_markup(tmp_path: Path) -> None:
    liar = {"name": "demo-0", "illness": "[/x]\x1b[2J"}
    condition = {"type": "Degraded", "status": "True", "message": "demo-0: [/x]"}
    status = STATUS | {"members": [liar], "conditions": [condition]}
    (tmp_path / "status.json").write_text(json.dumps(status))
    (tmp_path / "supervisor.log").touch()
    app = Top(LocalSource(tmp_path))
    async with app.run_test() as pilot:
        await pilot.pause()
        assert "demo-0: [/x]" in str(app.query_one("#summary", Static).render())
        assert r"[/x]\x1b[2J" in app.query_one("#members", DataTable).render_line(1).text


def test_without_a_cluster_the_error_says_what_to_do(tmp_path: Path) -> None:
    done = CliRunner().invoke(top, ["--data", str(tmp_path)])
    assert done.exit_code == 2
    assert "dwcp up" in done.output
