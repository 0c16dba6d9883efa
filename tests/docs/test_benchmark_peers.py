"""The benchmarks refuse to measure an etcd that advises against its own settings."""

from collections.abc import Callable
from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]  # the first run builds etcd


async def test_an_etcd_with_one_port_is_refused(
    peer: Callable[[str], Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer("etcd")
    etcd = import_module("compare.systems").Etcd(tmp_path / "etcd")
    start = etcd._start  # noqa: SLF001 the benchmark has no option for one port

    def start_with_one_port(log: Path, command: list[str]) -> Any:
        # The last value of an option wins, so the port for HTTP now serves gRPC too.
        command[command.index("--listen-client-http-urls")] = "--listen-client-urls"
        return start(log, command)

    monkeypatch.setattr(etcd, "_start", start_with_one_port)
    with closing(etcd), pytest.raises(AssertionError, match="single port"):
        await etcd.start(tls=True)
