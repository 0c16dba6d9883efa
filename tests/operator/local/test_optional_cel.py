"""Without the library for CEL, a new expression is refused, and an existing cluster is accepted."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from dwcp_cli.group import dwcp
from dwcp_operator.local.prepare import prepare
from dwcp_operator.resource.manifest import load_manifest
from support.cli.local import QUICKSTART, local_cluster

ADVICE = "pip install cel-python"


@pytest.fixture(autouse=True)
def without_cel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "celpy", None)
    monkeypatch.chdir(tmp_path)


def write_manifest(expression: str) -> Path:
    file = Path("cluster.yaml")
    strategy = f"{{strategy: Custom, expression: '{expression}'}}"
    file.write_text(f"{QUICKSTART.read_text()}  documents: {{strategies: [{strategy}]}}\n")
    return file


@pytest.mark.parametrize(
    "command", ["up --dry-run", f"backup restore backup --genesis {'ab' * 32} --to .dwcp"]
)
def test_a_new_cluster_is_refused(command: str) -> None:
    result = CliRunner().invoke(dwcp, f"{command} -f {write_manifest('values[0]')}")
    assert result.exit_code == 1
    assert ADVICE in result.stderr
    assert not Path(".dwcp").exists()


@pytest.mark.parametrize(("expression", "exit_code"), [("values[0]", 0), ("values[1]", 1)])
def test_a_cluster_keeps_its_expression_but_gets_no_other(expression: str, exit_code: int) -> None:
    _, lock = prepare(Path(".dwcp"), load_manifest(write_manifest("values[0]")))
    lock.release()
    result = CliRunner().invoke(dwcp, f"up --dry-run -f {write_manifest(expression)}")
    assert result.exit_code == exit_code
    assert ADVICE in result.stderr


@pytest.mark.slow
def test_commands_warn_after_an_upgrade_that_lacks_the_library(tmp_path: Path) -> None:
    (tmp_path / "celpy.py").write_text("raise ImportError")
    with local_cluster(tmp_path / "cluster") as cluster:
        cluster.ok("up", "-f", str(tmp_path / write_manifest("values[0]")), "--detach")
        cluster.ok("doc edit", "prices", "--set", "limit=1")
        cluster.command = ["env", f"PYTHONPATH={tmp_path}", *cluster.command]
        assert ADVICE in cluster.dwcp("doc get", "prices").stderr
        assert ADVICE in cluster.dwcp("restart").stderr
