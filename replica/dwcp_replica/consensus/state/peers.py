"""What this replica knows about the other replicas, and how much work each may cause."""

from __future__ import annotations

from typing import Final

from dwcp.limits import Allowance
from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.consensus.log.request_pool import PENDING_PER_MEMBER_MAX
from dwcp_runtime.wire.peer import Status

ANSWER_BURST_BYTES: Final = 16 * 1024 * 1024
ANSWER_BYTES_PER_MS: Final = 64 * 1024
"""Limits for large answers to one peer, however often it asks."""
MEMBER_REQUEST_EVERY_MS: Final = 50
"""On average, a leader takes one request of each other member in this time."""


class Peers:
    """The other replicas, by their number in this epoch.

    Invariants:

    - A status is unsigned and may be a lie. It tells whom to ask and when to wait, and never
      counts as a vote.
    - Each peer has its own limits, so a liar can only use up its own.
    - Learners have numbers above those of the members.
    """

    def __init__(self, n: int) -> None:
        self._n = n
        self.statuses: dict[int, Status] = {}
        self.outsiders: dict[int, Status] = {}
        """The status of learners and former members, which may be the only ones with old data."""
        self.heard_ms: dict[int, int] = {}
        """When each member was last heard. A time in the future means that it may still connect."""
        self.connected: frozenset[int | None] = frozenset()
        """The replicas with an open connection."""
        self.closed_ms: dict[int | None, int] = {}
        """When each replica's connections were last closed."""
        self.is_leader_missing = False
        """True if the epoch's first leader has not sealed the last epoch nor been heard since."""
        self.leaving: set[int | None] = set()
        """The replicas that have not confirmed all large messages to them."""
        self._arriving_ms: dict[int | None, int] = {}
        self._leaving_ms: dict[int | None, int] = {}
        self._answers: Allowance[int] = Allowance(ANSWER_BYTES_PER_MS * 1000, ANSWER_BURST_BYTES)
        self._turns: Allowance[int] = Allowance(
            1000 / MEMBER_REQUEST_EVERY_MS, PENDING_PER_MEMBER_MAX
        )
        self._sent_ranges: dict[int, set[int]] = {}

    def note_status(self, member: int, status: Status) -> None:
        """Keep the latest status of a member."""
        self.statuses[member] = status

    def note_outsider(self, number: int, status: Status) -> None:
        """Keep the latest status of a replica that is not a member."""
        self.outsiders[number] = status

    # --- silence ---------------------------------------------------------------------------------

    def set_connected(self, connected: frozenset[int | None], now_ms: int) -> None:
        """Replace the replicas with an open connection."""
        self.closed_ms |= dict.fromkeys(self.connected - connected, now_ms)
        self.connected = connected

    def hear(self, member: int, at_ms: int) -> None:
        """Count a member as silent from `at_ms` on."""
        self.heard_ms[member] = at_ms

    def expect_all(self, until_ms: int) -> None:
        """Count nobody as silent before `until_ms`, because connecting takes a while."""
        self.heard_ms = dict.fromkeys(range(self._n), until_ms)

    def miss_leader(self, leader: int, until_ms: int) -> None:
        """Wait for the epoch's first leader only until `until_ms`, because it is probably down."""
        self.is_leader_missing = True
        self.heard_ms[leader] = until_ms

    def note_leader_connected(self) -> None:
        """Note that the leader is up after all."""
        self.is_leader_missing = False

    # --- large messages --------------------------------------------------------------------------

    def note_traffic(
        self, arriving: set[int | None], leaving: set[int | None], until_ms: int
    ) -> None:
        """Count these links as busy until `until_ms`, since checks and answers take a moment."""
        self.leaving = leaving
        self._arriving_ms |= dict.fromkeys(arriving, until_ms)
        self._leaving_ms |= dict.fromkeys(leaving, until_ms)

    def note_leaving(self, peer: int, until_ms: int) -> None:
        """Count a link as busy before the next tick reports it."""
        self._leaving_ms[peer] = until_ms

    def is_arriving(self, peer: int, now_ms: int) -> bool:
        """True if a large message from this peer is under way, or just was."""
        return now_ms < self._arriving_ms.get(peer, 0)

    def is_any_arriving(self, now_ms: int) -> bool:
        """True if a large message from any peer is under way, or just was."""
        return now_ms < max(self._arriving_ms.values(), default=0)

    def downloaders(self) -> set[int]:
        """The connected replicas that say that they are receiving large messages."""
        statuses = self.statuses | self.outsiders
        return {
            peer for peer, status in statuses.items() if status.downloads and peer in self.connected
        }

    def is_leaving(self, peer: int, now_ms: int) -> bool:
        """True if a large message to this peer is under way, or just was."""
        return now_ms < self._leaving_ms.get(peer, 0)

    # --- limits ----------------------------------------------------------------------------------

    def afford(self, peer: int, size_bytes: int, now_ms: int) -> bool:
        """True if this peer may get a large answer now. The answer counts towards its allowance.

        A question of a few bytes can cost megabytes. Without the limit, one liar could fill this
        replica's uplink and delay its votes.
        """
        granted = self._answers.take(peer, size_bytes, now_ms)
        if not granted:
            sometimes("a member had used up its allowance of large answers")
        return granted

    def note_ranges(self, peer: int, numbers: set[int]) -> bool:
        """Note that a peer gets these ranges of the state. True if it had none in this epoch."""
        sent = self._sent_ranges.setdefault(peer, set())
        is_first = bool(numbers) and sent.isdisjoint(numbers)
        sent |= numbers
        return is_first

    def take_turn(self, member: int, now_ms: int) -> bool:
        """True if the leader takes one more of this member's own requests now.

        A member can sign any number of valid requests, and could crowd out those of clients.
        """
        return self._turns.take(member, 1, now_ms)
