"""A cluster with a CEL expression from release 0.3.0 is not updated, and says what to do."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from dwcp_cli.group import dwcp
from dwcp_operator.cluster.changes import ChangeError, Resource, Restart
from dwcp_operator.local.apply import apply, as_applied, copy_with
from dwcp_operator.local.layout import open_layout, write_manifest
from dwcp_operator.local.prepare import prepare
from dwcp_operator.resource.cluster import APPLIED_ANNOTATION, DWCPCluster
from support.kube.simulated.world import World
from support.kube.subjects import resource

ADVICE = "CEL is no longer supported: use a resolver or another strategy"
EXPRESSION = {"strategies": [{"strategy": "Custom", "expression": "values[0]"}]}
RESOLVER = {"strategies": [{"strategy": "Custom", "resolver": "first"}]}


@pytest.mark.parametrize("command", ["up", f"backup restore a --genesis {'ab' * 32} --to .dwcp"])
def test_a_new_local_cluster_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("cluster.yaml").write_text(json.dumps(resource(documents=EXPRESSION)))
    result = CliRunner().invoke(dwcp, f"{command} -f cluster.yaml")
    assert result.exit_code == 1
    assert ADVICE in result.stderr
    assert not Path(".dwcp").exists()


def test_a_local_cluster_is_refused_until_the_expression_is_replaced(tmp_path: Path) -> None:
    old = DWCPCluster.model_validate(resource(documents=EXPRESSION))
    new = DWCPCluster.model_validate(resource(documents=RESOLVER))
    layout, lock = prepare(tmp_path, new)
    write_manifest(layout, copy_with(old, old.spec, {APPLIED_ANNOTATION: as_applied(old)}), 1)
    stored = layout.manifest.read_bytes()
    up = ["up", "--detach", "--data", str(tmp_path)]

    assert ADVICE in CliRunner().invoke(dwcp, up).stderr, "while it runs"
    lock.release()
    assert ADVICE in CliRunner().invoke(dwcp, up).stderr
    assert layout.manifest.read_bytes() == stored

    file = tmp_path / "cluster.yaml"
    file.write_text(json.dumps(resource(documents=RESOLVER)))
    result = CliRunner().invoke(dwcp, [*up, "-f", str(file), "--dry-run"])
    assert result.exit_code == 0, result.output
    apply(layout, new)
    assert open_layout(tmp_path).manifest.spec == new.spec


def test_a_restart_is_refused() -> None:
    Restart().check(Resource(resource(documents=RESOLVER)))
    with pytest.raises(ChangeError, match=ADVICE):
        Restart().check(Resource(resource(documents=EXPRESSION)))


def images(world: World) -> list[str]:
    return [pod["spec"]["containers"][0]["image"] for pod in world.kube.all("pods").values()]


@pytest.mark.thorough
def test_the_operator_repairs_members_but_updates_none_until_the_expression_is_replaced() -> None:
    with closing(World(image="dwcp:1")) as world:
        world.converge()
        assert world.edit(documents=EXPRESSION, image="dwcp:2")
        world.restart_operator()
        world.run_for(120)
        assert ADVICE in world.messages
        assert images(world) == ["dwcp:1"] * 4

        world.replace("demo-1")
        world.run_for(300)
        assert "demo-1" not in world.status["membership"]["names"]
        assert images(world) == ["dwcp:1"] * 4

        assert world.edit(documents=RESOLVER)
        world.converge()
        assert ADVICE not in world.messages
        assert images(world) == ["dwcp:2"] * 4
