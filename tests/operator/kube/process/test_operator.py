from __future__ import annotations

import os
import subprocess
import sys

import pytest


def start(*words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    env = {k: v for k, v in os.environ.items() if not k.startswith("DWCP_")} | variables
    command = [sys.executable, *words]
    return subprocess.run(command, env=env, capture_output=True, text=True, check=False, timeout=30)


@pytest.mark.slow
def test_an_invalid_option_is_refused() -> None:
    ended = start("-m", "dwcp_operator", DWCP_VOLUME_ACCESS_MODE="ReadWriteMany")
    assert ended.returncode == 78
    assert "ReadWriteOncePod" in ended.stderr


@pytest.mark.slow
def test_optimised_python_is_refused() -> None:
    ended = start("-O", "-m", "dwcp_operator")
    assert ended.returncode != 0
    assert "-O" in ended.stderr
