from __future__ import annotations

import os
import subprocess
import sys

import pytest

from dwcp_operator.kube.api import CLUSTER
from dwcp_operator.kube.process.loops import Name
from dwcp_operator.kube.process.operator import Operator
from dwcp_operator.kube.process.options import from_environment
from dwcp_operator.kube.process.scope import Scope
from support.kube.apiserver import serving
from support.kube.rounds import condition
from support.kube.subjects import resource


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


async def test_a_crash_shows_in_the_status_and_warns_once() -> None:
    async with serving() as (server, api):
        # A real API server would refuse this status, which lacks the members' names.
        server.put("dwcpclusters", {**resource(), "status": {"membership": {"epoch": 1}}})
        operator = Operator(from_environment(), api, Scope())
        await operator._elector.acquire()
        operator._leads.set()
        for _ in range(2):
            with pytest.raises(KeyError):
                await operator.reconcile(Name(CLUSTER.kind, "shop", "demo"), lambda: False)
        await operator._http.close()
        assert "KeyError" in condition(server, "Stalled")["message"]
        assert sum(write.endswith("/events") for write in server.writes) == 1
