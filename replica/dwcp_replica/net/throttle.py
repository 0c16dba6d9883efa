"""Limits the processing time that each other member may cost this one.

Two limits delay reading from a member's connection:

- Refused messages: the sender waits several times as long as the message cost. A false signature
  costs the most, since no honest member sends one. Honest members are refused for other reasons,
  such as a message that arrives late, and wait only a moment.
- All messages: no member may take more than a fifth of one core for long, since valid messages can
  flood a member too. Honest members stay far below that, except for short bursts. A replica that
  is fetching its state does not limit this, since it asked for the data and serves nobody yet.
"""

from __future__ import annotations

from typing import Final

FALSE: Final = frozenset({"signature", "header-signature", "client-signature"})
"""Reasons for a refusal (core.effects.MessageRefused) that no honest member gives."""
FALSE_FACTOR: Final = 50
FACTOR: Final = 3
"""After a refusal, the sender waits this multiple of the message's cost."""
MESSAGE_S: Final = 0.0002
BYTE_S: Final = 1e-8
"""About what it takes to read, decode and handle a message."""
SYNC_S: Final = 0.00002
"""About what it takes to read and queue a document's SyncMessage.

Honest members send a whole window of them at once, and their votes wait behind it.
"""
CHECK_S: Final = 0.00005
"""About what it takes to check one signature."""
PAUSE_S_MAX: Final = 1.0
FORGER_S: Final = 5.0
"""How long a member is treated as a forger after an invalid signature."""
SHARE: Final = 0.2
"""Processor time that one member may cost, as a share of one core."""
BURST_S: Final = 1.0
"""Processor time that a member may cost at once."""


class Throttle:
    """When each member may be read again. Times are monotonic."""

    def __init__(self) -> None:
        self._cost_s: dict[int, float] = {}
        self._until_s: dict[int, float] = {}
        self._forged_s: dict[int, float] = {}
        self._used_s: dict[int, tuple[float, float]] = {}
        """What each member has cost beyond its share, and when that was computed."""

    def pause_s(
        self,
        member: int,
        size_bytes: int,
        now_s: float,
        *,
        is_fetching: bool = False,
        is_sync: bool = False,
    ) -> float:
        """The seconds to wait before this message of a member is taken; usually 0."""
        cost_s = self._cost_s[member] = (SYNC_S if is_sync else MESSAGE_S) + size_bytes * BYTE_S
        if is_fetching:
            self._used_s.pop(member, None)
        over_s = 0.0 if is_fetching else self.charge(member, cost_s, now_s)
        if not over_s and member not in self._until_s:
            return 0.0
        refused_s = self._until_s.get(member, now_s) - now_s
        return min(PAUSE_S_MAX, max(refused_s, over_s))

    def charge(self, member: int, cost_s: float, now_s: float) -> float:
        """Count processor time. Returns the seconds until the member is within its share again."""
        used_s, then_s = self._used_s.get(member, (0.0, now_s))
        used_s = max(0.0, used_s - SHARE * (now_s - then_s)) + cost_s
        self._used_s[member] = used_s, now_s
        return max(0.0, (used_s - BURST_S) / SHARE)

    def is_forger(self, member: int, now_s: float) -> bool:
        """True after a recent invalid signature. Each message is then checked before the next."""
        return member in self._forged_s and now_s - self._forged_s[member] < FORGER_S

    def refused(self, member: int | None, reason: str, now_s: float) -> None:
        """Charge a member for a refused message, assuming the size of its latest one."""
        if member is None or member not in self._cost_s:
            return  # it came from no connection
        if reason in FALSE:
            self._forged_s[member] = now_s
        factor = FALSE_FACTOR if reason in FALSE else FACTOR
        until_s = max(now_s, self._until_s.get(member, now_s)) + factor * self._cost_s[member]
        self._until_s[member] = min(until_s, now_s + PAUSE_S_MAX)
