"""How long members wait between automatic switches (epochs.md, Liveness).

Normally 30 s. After a fail-over the wait is 60 s, and it doubles with each further one, up to a
day. After 24 healthy hours, the past failures are forgotten. Switches that the admin orders don't
wait.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from dwcp.limits import Backoff

NORMAL_MS: Final = 30_000
FIRST_MS: Final = 60_000
LONGEST_MS: Final = 24 * 3600 * 1000
FORGIVEN_AFTER_MS: Final = 24 * 3600 * 1000


@dataclass(frozen=True, slots=True)
class Cooldown:
    """A member's last automatic switch and its recent failures. Times are core time in ms."""

    switched_ms: int | None = None
    failures: int = 0

    def wait_ms(self) -> int:
        """The minimum time between the last switch and the next one."""
        if not self.failures:
            return NORMAL_MS
        # A lying leader can provoke a fail-over whenever Raft runs. With a fixed wait it could
        # interrupt the service every minute, forever (epochs.md, Liveness).
        return Backoff(FIRST_MS, LONGEST_MS).wait_ms(self.failures - 1)

    def allows(self, now_ms: int) -> bool:
        """True if the member may ask for a switch now."""
        return self.switched_ms is None or now_ms - self.switched_ms >= self.wait_ms()

    def switched(self, now_ms: int) -> Cooldown:
        """The state after a switch without a failure."""
        return replace(self._without_old_failures(now_ms), switched_ms=now_ms)

    def failed(self, now_ms: int) -> Cooldown:
        """The state after a fail-over."""
        healthy = self._without_old_failures(now_ms)
        return Cooldown(now_ms, healthy.failures + 1)

    def _without_old_failures(self, now_ms: int) -> Cooldown:
        """Forget the failures if the time since the last switch was a healthy day.

        The waiting time itself does not count as healthy. Otherwise the longest wait, a day, would
        always reset the count.
        """
        if self.switched_ms is None or not self.failures:
            return self
        healthy_ms = now_ms - self.switched_ms - self.wait_ms()
        return replace(self, failures=0) if healthy_ms >= FORGIVEN_AFTER_MS else self
