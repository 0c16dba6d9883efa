"""Limits the processing time that each other member may cost this one.

Two limits delay reading from a member's connection:

- Refused messages: the sender waits several times as long as the message cost. A forged signature
  costs the most, since no honest member sends one. Honest members are refused for other reasons,
  such as a message that arrives late, and wait only a moment.
- All messages: no member may take more than a fifth of one core for long, since valid messages can
  flood a member too. Honest members stay far below that, except for short bursts. A replica that
  is fetching its state does not limit this, since it asked for the data and serves nobody yet.
"""

from __future__ import annotations

from typing import Final

from dwcp.wire.epochs import FetchValue
from dwcp.wire.members.peer import Forward, PeerMessage
from dwcp.wire.sites import SitesOrder

FORGERY_REASONS: Final = frozenset({"signature", "header-signature", "client-signature"})
"""Reasons for a refusal (consensus.effects.MessageRefused) that no honest member gives."""
FORGERY_FACTOR: Final = 50
REFUSAL_FACTOR: Final = 3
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
FORWARDED_S: Final = 0.00025
FORWARDED_BYTE_S: Final = 5e-8
"""About what it takes to decode a forwarded request and look it up, besides its signature."""
DECODED_BYTES_MAX: Final = 64 * 1024
"""This many bytes hold the most operations that a request may have. More cost little to decode."""
ORDER_CHECKS_MAX: Final = 32
"""A site alone can make up fewer valid signatures for one order. The others' are cached."""
FETCH_VALUE_EVERY_S: Final = 0.1
"""The answer contains a quorum of SEALs. An honest member asks again with each heartbeat."""
PAUSE_S_MAX: Final = 1.0
FORGER_S: Final = 5.0
"""How long a member is treated as a forger after an invalid signature."""
SHARE: Final = 0.2
"""Processor time that one member may cost, as a share of one core."""
BURST_S: Final = 1.0
"""Processor time that a member may cost at once."""


class Throttle:
    """Decides when each member may be read again. Times are monotonic."""

    def __init__(self) -> None:
        self._cost_s: dict[int, float] = {}
        self._until_s: dict[int, float] = {}
        self._forged_s: dict[int, float] = {}
        self._used_s: dict[int, tuple[float, float]] = {}
        """What each member has cost beyond its share, and when that was computed."""
        self._fetch_value_s: dict[int, float] = {}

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

    def admits(self, member: int, message: PeerMessage, now_s: float) -> bool:
        """False if a message comes too soon after the last of its kind.

        Also charges for the work that the size of a message does not show.
        """
        if type(message) is Forward:
            # `pause_s` has charged for one small request
            size_bytes = sum([min(len(one.body), DECODED_BYTES_MAX) for one in message.envelopes])
            more = max(0, len(message.envelopes) - 1)
            self.charge(member, more * FORWARDED_S + size_bytes * FORWARDED_BYTE_S, now_s)
        elif type(message) is SitesOrder:
            listed = sum(1 + len(one.members) + len(one.clients) for one in message.lists)
            checks = min(ORDER_CHECKS_MAX, len(message.approvals) + listed)
            self.charge(member, checks * CHECK_S, now_s)
        elif type(message) is FetchValue:
            # A tiny request gets a large answer, so a liar could make us send without end.
            if now_s < self._fetch_value_s.get(member, now_s):
                return False
            self._fetch_value_s[member] = now_s + FETCH_VALUE_EVERY_S
        return True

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
        if reason in FORGERY_REASONS:
            self._forged_s[member] = now_s
        factor = FORGERY_FACTOR if reason in FORGERY_REASONS else REFUSAL_FACTOR
        until_s = max(now_s, self._until_s.get(member, now_s)) + factor * self._cost_s[member]
        self._until_s[member] = min(until_s, now_s + PAUSE_S_MAX)
