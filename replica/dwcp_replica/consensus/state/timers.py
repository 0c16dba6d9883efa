"""The timers that both protocols use to decide when a leader has had enough time.

All times are the engine's (`Tick.now_ms`).
"""

from __future__ import annotations

from typing import Final

from dwcp.limits import Backoff

HEARTBEATS_PER_TIMEOUT: Final = 4
ALIGNED_MS: Final = 30
DELAYS_PER_REQUEST: Final = 8
"""A request can be delayed at each step: about this often, if it waits for an earlier entry."""
ROUND_TRIPS_PER_TIMEOUT: Final = 5
"""A request takes up to three round trips, and may wait for an earlier entry."""
EXTRA_TIMEOUTS_MAX: Final = 3
TIMEOUT_MS_MAX: Final = 60_000
TRANSFER_MS_MAX: Final = 20_000
"""The most that large messages add to any timeout, and so the most that a liar gains with them."""
READMIT_FACTOR_MAX: Final = 1024
FORGIVEN_AFTER_MS: Final = 24 * 3600 * 1000


class Timers:
    """Since when this replica waits for its leader, and when its next status is due.

    Invariants:

    - The timeout doubles with each failed view, up to a minute, so that it outgrows the network's
      delay (Castro and Liskov 1999, section 4.5.2).
    - Only a final entry resets it. If entering a view did, a network that is slower than the
      timeout would change views forever.
    - It is never shorter than the measured network needs. A liar that answers probes late only
      takes itself out of the quorum to which the round trip is measured.
    - A busy replica waits longer, by at most EXTRA_TIMEOUTS_MAX request timeouts. Only its own
      delays count. If the leader's did, a liar could earn more time by being slow.
    - Time in which large messages are under way is added too, up to TRANSFER_MS_MAX.
    """

    def __init__(self, request_timeout_ms: int) -> None:
        self._backoff = Backoff(request_timeout_ms, TIMEOUT_MS_MAX)
        self.heartbeat_every_ms = max(20, request_timeout_ms // HEARTBEATS_PER_TIMEOUT)
        """The time between two status messages."""
        self.silent_wait_ms = self.heartbeat_every_ms // 2
        """How long a member that is probably down gets to start its view."""
        self.heartbeat_ms = self._sent_ms = 0
        """When the next status is due, and when the last one was sent."""
        self.view_since_ms = 0
        """The current leader is not blamed for anything before this time."""
        self.progress_ms = 0
        """When an entry last became final, or the wait for one began."""
        self.attempts = 0
        """The number of views that have failed since an entry last became final."""
        self.extra_ms = 0
        """How much longer the leader may take, because this replica is busy too."""
        self.transfer_ms = 0
        """For how long large messages have been under way, since the links were last idle."""
        self._busy_ms = self._network_ms = 0

    def timeout_ms(self) -> int:
        """The current request timeout."""
        wait_ms = max(self._backoff.wait_ms(self.attempts), self._network_ms)
        return wait_ms + self.extra_ms + self.transfer_ms

    @property
    def delay_ms(self) -> int:
        """The part of `extra_ms` for one message and its answer."""
        return 2 * self.extra_ms // DELAYS_PER_REQUEST

    def allow_for(self, delay_ms: int) -> None:
        """Assume that the other members are delayed by this much from time to time."""
        limit_ms = EXTRA_TIMEOUTS_MAX * self._backoff.first_ms
        self.extra_ms = min(DELAYS_PER_REQUEST * delay_ms, limit_ms)

    def allow_for_network(self, round_trip_ms: int) -> None:
        """Assume that a quorum is this far away. No leader could beat a shorter timeout."""
        self._network_ms = min(ROUND_TRIPS_PER_TIMEOUT * round_trip_ms, TIMEOUT_MS_MAX)

    def allow_for_transfer(self, busy_ms: int, now_ms: int) -> None:
        """Add time in which the links were busy. It expires once they were idle for a timeout."""
        if busy_ms:
            self.transfer_ms = min(self.transfer_ms + busy_ms, TRANSFER_MS_MAX)
            self._busy_ms = now_ms
        elif now_ms - self._busy_ms > self.timeout_ms() - self.transfer_ms:
            self.end_transfer()

    def end_transfer(self) -> None:
        """Take back the time that large messages have added."""
        self.transfer_ms = 0

    def start(self, now_ms: int) -> None:
        """Start all timers, in a new process or a new epoch. A status is due at once."""
        self.heartbeat_ms = now_ms
        self.restart(now_ms)

    def restart(self, now_ms: int) -> None:
        """Give the leader a full timeout from now on."""
        self.view_since_ms = self.progress_ms = now_ms

    def change_view(self, now_ms: int) -> None:
        """Note that this replica has moved to a view that has not begun yet."""
        self.view_since_ms = now_ms

    def count_attempt(self) -> None:
        """Double the timeout, because a view has failed."""
        self.attempts += 1

    def expect_progress(self, now_ms: int) -> None:
        """Begin to wait for the next final entry."""
        self.progress_ms = now_ms

    def note_progress(self, now_ms: int) -> None:
        """Note that an entry has become final."""
        self.progress_ms = now_ms
        self.attempts = 0

    def take_heartbeat(self, now_ms: int) -> bool:
        """True if a status is due. The next one is then scheduled."""
        if now_ms < self.heartbeat_ms:
            return False
        self._sent_ms, self.heartbeat_ms = now_ms, now_ms + self.heartbeat_every_ms
        return True

    def align_heartbeat(self, now_ms: int) -> None:
        """Move the next status forward, to that of the leader, which has just arrived.

        An idle member then wakes up once for all statuses. A liar can only double their number.
        """
        if now_ms - self._sent_ms > ALIGNED_MS:
            earliest_ms = self._sent_ms + self.heartbeat_every_ms // 2
            self.heartbeat_ms = min(self.heartbeat_ms, earliest_ms)


class Suspicion:
    """The leader that this replica finds too slow (rules/suspicion.py).

    Invariants:

    - A suspicion expires unless it is renewed.
    - The replica joins the suspicion of others once in a view. Otherwise members would keep
      renewing each other's suspicion, and it would never end.
    """

    def __init__(self) -> None:
        self._member: int | None = None
        self._until_ms = 0
        self.joined_view = 0
        """The last view in which this replica joined the suspicion of others."""

    def suspect_at(self, now_ms: int) -> int | None:
        """The member that is suspected at this time, or None."""
        return self._member if now_ms < self._until_ms else None

    def renew(self, member: int, until_ms: int) -> None:
        """Suspect a member until this time."""
        self._member, self._until_ms = member, until_ms

    def join(self, view: int) -> None:
        """Note that this replica joins the suspicion of others in this view."""
        assert view > self.joined_view, "once in a view"
        self.joined_view = view


class Readmission:
    """How long a leader lets a member wait that has moved to a later view alone.

    That member cannot vote until the others follow it, which costs a view change.

    Invariant: the wait doubles each time within a day, because a liar could ask again and again.
    """

    def __init__(self) -> None:
        self._since_ms: int | None = None
        self._last_ms = 0
        self._count = 0

    def wait(self, now_ms: int, first_wait_ms: int) -> bool:
        """Note that a member is waiting. Returns True once it has waited long enough."""
        if self._since_ms is None:
            self._since_ms = now_ms
        if now_ms - self._last_ms > FORGIVEN_AFTER_MS:
            self._count = 0
        backoff = Backoff(first_wait_ms, READMIT_FACTOR_MAX * first_wait_ms)
        return now_ms - self._since_ms >= backoff.wait_ms(self._count)

    def end_wait(self) -> None:
        """Note that no member is waiting any more."""
        self._since_ms = None

    def count(self, now_ms: int) -> None:
        """Note that the view changes for a waiting member. The next one waits twice as long."""
        self._count += 1
        self._last_ms = now_ms
