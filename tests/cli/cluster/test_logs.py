"""The log files of a local cluster."""

from __future__ import annotations

from dwcp_operator.local.supervisor import LOG_BYTES_MAX
from support.cli.local import Local


def test_logs_are_rotated_while_the_cluster_runs(shared: Local) -> None:
    log = shared.root / "logs" / "long.log"
    older = log.with_name("long.log.1")
    with log.open("ab") as file:
        file.truncate(LOG_BYTES_MAX + 1)
    shared.wait("the log is rotated", older.exists)
    assert (log.stat().st_size, older.stat().st_size) == (0, LOG_BYTES_MAX + 1)
    log.unlink()
    older.unlink()
