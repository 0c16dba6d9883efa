"""The watchdog counts the time of each entry on its own."""

from __future__ import annotations

from pathlib import Path

import pytest

from dwcp.wire.operations import PutRequest
from dwcp_replica.node.watchdog import STUCK_S, Watchdog
from dwcp_runtime.wire.log import Batch
from support.store.failing import Log


def test_slow_entries_in_a_row_are_not_stuck(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    log = Log()
    watchdog = Watchdog(tmp_path / "missing", lambda: log.store)  # it exits only with a note

    def execute(rings: int) -> None:
        batch = Batch(log.stamp_ms, (log.signed(PutRequest(b"a")),))
        for _outcome in log.store.steps(log.store.applied_index + 1, batch):
            for _ in range(rings):
                watchdog._ring(0, None)  # noqa: SLF001 - a real alarm takes a second

    execute(STUCK_S - 1)
    execute(STUCK_S - 1)
    assert "execution-stuck" not in caplog.messages
    execute(STUCK_S)
    assert "execution-stuck" in caplog.messages
