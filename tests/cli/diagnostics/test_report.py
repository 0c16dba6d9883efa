"""`dwcp report`: what the archive contains, and what it must never contain."""

from __future__ import annotations

import tarfile
from pathlib import Path

import pytest
from click.testing import CliRunner

from dwcp_cli.diagnostics.report import report
from dwcp_operator.diagnostics.report import merge_logs, write_archive
from support.cli.local import Local


def texts(archive: Path) -> dict[str, str]:
    with tarfile.open(archive) as tar:
        return {
            member.name.partition("/")[2]: file.read().decode()
            for member in tar
            if (file := tar.extractfile(member)) is not None
        }


@pytest.mark.parametrize(
    "line",
    [
        'password: "hunter2"',
        "DWCP_TOKEN=hunter2",
        '{"clientSecret": "hunter2", "port": 1}',
        "privateKey: hunter2",
        "  - name: API_KEY\n    value: hunter2",
        "  - name: PASSWORD\n    value: |\n      one\n      hunter2",
        '{"env":[{"name":"DB_PASSWORD","value":"a\\"hunter2"}]}',
        "      API_KEY:  hunter2 hunter2",
    ],
)
def test_secrets_are_removed(tmp_path: Path, line: str) -> None:
    write_archive(tmp_path / "r.tar.gz", {"file.txt": f"before\n{line}\nafter"})
    text = texts(tmp_path / "r.tar.gz")["file.txt"]
    assert "hunter2" not in text
    assert "(removed)" in text
    assert text.startswith("before")
    assert text.endswith("after")


def test_logs_are_merged_by_time_and_tracebacks_stay_with_their_line() -> None:
    one = '{"ts": "1", "event": "a"}\n{"ts": "4", "event": "d"}\nTraceback\n'
    other = '{"ts": "2", "event": "b"}\n{"ts": "5", "event": "e"}\n'
    lines = merge_logs({"x": one, "y": other}).splitlines()
    assert [line[:1] for line in lines] == ["x", "y", "x", "x", "y"]
    assert lines[3] == "x Traceback"


def test_without_a_cluster_the_error_says_what_to_do(tmp_path: Path) -> None:
    done = CliRunner().invoke(report, ["--data", str(tmp_path)])
    assert done.exit_code == 2
    assert "--data" in done.output


@pytest.mark.slow
def test_an_archive_of_a_stopped_cluster_holds_logs_and_no_keys(tmp_path: Path) -> None:
    data = tmp_path / "d"
    (data / "logs").mkdir(parents=True)
    for name in ("cluster.json", "manifest.yaml", "supervisor.log", "admin.key"):
        (data / name).write_text(f"this is {name}")
    (data / "logs" / "one-0.log").write_text('{"ts": "1", "event": "started"}\n')
    done = CliRunner().invoke(report, ["--data", str(data), "--to", str(tmp_path / "r.tar.gz")])
    assert done.exit_code == 0, done.output
    files = texts(tmp_path / "r.tar.gz")
    assert "members.log" in files["README.txt"]
    assert files["members.log"] == 'one-0 {"ts": "1", "event": "started"}\n'
    assert "msgspec" in files["versions.txt"]
    assert not any("admin.key" in text for text in files.values())


@pytest.mark.processes
def test_an_archive_of_a_running_cluster_holds_its_status(shared: Local, tmp_path: Path) -> None:
    shared.here("report", "--to", str(tmp_path / "r.tar.gz"))
    files = texts(tmp_path / "r.tar.gz")
    for name in ("status.json", "links.txt", "members.log"):
        assert all(member in files[name] for member in shared.names()), name
