"""`-o table|json|yaml`."""

from __future__ import annotations

import json
from pathlib import Path

import yaml
from click.testing import CliRunner

from dwcp_cli.group import dwcp
from dwcp_cli.output import serialize

SITES = Path(__file__).parents[2] / "examples" / "sites.yaml"


def predict(output: str) -> str:
    result = CliRunner().invoke(dwcp, ["predict", "-f", str(SITES), "-o", output])
    assert result.exit_code == 0, result.output
    return result.stdout


def test_yaml_and_json_contain_the_same_values() -> None:
    assert predict("yaml").startswith("---\ntrust: ")
    assert yaml.safe_load(predict("yaml")) == json.loads(predict("json"))


def test_the_older_names_of_table_still_work() -> None:
    assert predict("simple") == predict("text") == predict("table")


def test_several_results_form_a_yaml_stream() -> None:
    results = [{"status": "True", "id": "0012"}, [], {"text": "a\n---\nb\n", "view": None}]
    stream = "\n".join(serialize(result, "yaml") for result in results)
    assert list(yaml.safe_load_all(stream)) == results
