"""How long to wait before restarting a stopped member, or before retrying a failed round.

The member's exit code says whether a restart can help. For two exit codes, this module also finds
the cause in the member's log, so that the cluster's status can show it.
"""

from __future__ import annotations

import re
from typing import Final

from dwcp.limits import Backoff
from dwcp.wire.status import plain
from dwcp_operator.plan.observation import Cause, CauseReason

DELAY: Final = Backoff(1_000, 60_000)
EXIT_DO_NOT_RESTART: Final = 78
"""The replica's exit code (sysexits EX_CONFIG) for a data directory it cannot use."""
EXIT_MACHINE: Final = 69
"""The replica's exit code if it refuses the user's state machine. Its volume is intact."""
EXIT_STUCK: Final = 71
"""The replica's exit code if it hangs while executing a log entry."""
AFTER_ERROR: Final = Backoff(500, 10_000)
"""The wait after a round of the reconcile loop has failed."""


def restart_delay_ms(attempts: int, last_exit: int | None) -> int | None:
    """When to restart a member that stopped `attempts` times in a row; None for never.

    `last_exit` is its exit code, negative for a signal, None if unknown. The delay starts at 1 s
    and doubles up to 60 s. Exit code 78 means that a restart cannot help.
    """
    assert attempts >= 0, f"attempts are a count, got {attempts}"
    if last_exit == EXIT_DO_NOT_RESTART:
        return None
    return DELAY.wait_ms(attempts - 1) if attempts else 0


def machine_cause(log: str) -> Cause:
    """Why a member has ended with EXIT_MACHINE, from the end of its log."""
    text = _detail(log, "machine-refused") or "it refuses the machine's code: its log says why"
    return Cause(CauseReason.MACHINE, text)


def stuck_cause(log: str) -> Cause:
    """Why a member has ended with EXIT_STUCK, from the end of its log."""
    text = _detail(log, "execution-stuck") or "an entry does not end: the member's log says which"
    return Cause(CauseReason.STUCK, text)


def _detail(log: str, event: str) -> str | None:
    details = re.findall(rf'"{event}".*?"detail": "(.*?)(?<!\\)"', log)
    return plain(details[-1], 600) if details else None
