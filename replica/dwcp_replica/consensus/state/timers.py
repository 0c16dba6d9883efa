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
TRANSFER_ROUND_TRIPS: Final = 400
"""On long links, they may add this many round trips instead, up to TIMEOUT_MS_MAX. At 3% loss, TCP
without BBR carries about 8 kB in each, so a full batch needs most of them."""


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
    - Time in which large messages are under way is added too, up to `transfer_ms_max`.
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
        self.transfer_ms_max = TRANSFER_MS_MAX
        self._busy_ms = self._network_ms = 0

    def timeout_ms(self) -> int:
        """The current request timeout."""
        wait_ms = max(self._backoff.wait_ms(self.attempts), self._network_ms)
        return wait_ms + self.extra_ms + self.transfer_ms

    @property
    def one_way_ms(self) -> int:
        """How long a message takes to reach a quorum."""
        return self._network_ms // ROUND_TRIPS_PER_TIMEOUT // 2

    @property
    def silence_ms(self) -> int:
        """A member that is not heard for this long is probably down or cut off."""
        return 3 * self.heartbeat_every_ms + self.extra_ms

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
        lossy_ms = min(TRANSFER_ROUND_TRIPS * round_trip_ms, TIMEOUT_MS_MAX)
        self.transfer_ms_max = max(TRANSFER_MS_MAX, lossy_ms)

    def allow_for_transfer(self, busy_ms: int, now_ms: int) -> None:
        """Add time in which the links were busy. It expires once they were idle for a timeout."""
        if busy_ms:
            self.transfer_ms = min(self.transfer_ms + busy_ms, self.transfer_ms_max)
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
        self._sent_ms = now_ms
        self.heartbeat_ms = now_ms + self.heartbeat_every_ms
        return True

    def align_heartbeat(self, now_ms: int) -> None:
        """Move the next status forward, to that of the leader, which has just arrived.

        An idle member then wakes up once for all statuses. A liar can only double their number.
        """
        if now_ms - self._sent_ms > ALIGNED_MS:
            earliest_ms = self._sent_ms + self.heartbeat_every_ms // 2
            self.heartbeat_ms = min(self.heartbeat_ms, earliest_ms)
