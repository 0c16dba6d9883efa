"""The commands in the Kubernetes tutorial work as described."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from support import pages
from support.kube.plugin import shell_environment
from support.kube.product import ROOT
from support.sandbox.cluster import Sandbox

pytestmark = [pytest.mark.kube, pytest.mark.timeout(600)]


def test_the_commands_of_the_kubernetes_tutorial_work(
    sandbox: Sandbox, namespace: str, tmp_path: Path
) -> None:
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    environment = shell_environment(sandbox, namespace, tmp_path)
    pages.run(ROOT / "docs" / "tutorial" / "kubernetes.md", tmp_path, environment)
