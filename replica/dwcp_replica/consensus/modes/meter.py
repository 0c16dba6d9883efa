"""Measures one link, with signed pings and with the kernel's statistics of its TCP connection.

The shortest of the latest pings counts, because a busy process delays some of them. A lying peer
can answer late, but not too early, because its answer contains the signed nonce of the ping. The
kernel's value is used only until the first answer arrives: if there is a proxy between the members,
the kernel measures only the distance to the proxy. For the same reason, the loss is that of the
first hop.

On a link with jitter, the shortest of a few pings still varies by more than the hysteresis of the
modes. A cluster near the threshold would switch every few minutes. So the reported round trip is
the median of the shortest pings over a longer time. That history starts again after a change that
jitter cannot explain, so a real change of the network counts at once.

A transfer can also be slow because the sender had nothing to send, or because the receiver did not
read. A rate therefore counts only if the kernel reports that neither was the case. A probe is
always limited by the processes at both ends, too. It can prove that a link is fast, but not that it
is slow.

At full load, every ping waits for a processor or behind large messages. A sample that this can
explain does not make the link look worse. Otherwise load alone would change the protocol or the
leader. `late_us` is how late the measuring member's own timers have been recently.

TCP hides loss from pings, so loss is counted in retransmitted segments. Load causes those too, in
two ways that don't count. A late acknowledgment makes TCP repeat a segment that has arrived, which
the receiver reports (RFC 2883). And a bulk transfer speeds up until a queue overflows, so rounds
with mostly full segments are left out. Votes in the other direction still measure such a link.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median_low
from typing import Final

from dwcp_replica.consensus.modes.reach import Link

SAMPLES_MAX: Final = 16
PINGS_MAX: Final = 10
"""Two rounds of pings. A longer round trip shows only after all shorter ones have dropped out."""
HISTORY_PINGS_MAX: Final = 150
"""Thirty rounds of pings. A change within the jitter shows after half of them."""
NOISE_JITTERS_MAX: Final = 3
"""By chance alone, the shortest ping moves by at most this many times the jitter."""
RATES_MAX: Final = 3
"""A small number, so that a drop in bandwidth is noticed soon."""
SEGMENTS_MIN: Final = 100
"""The minimum number of segments to estimate a loss of about one percent."""
BULK_SEGMENT_BYTES: Final = 1000
"""A round with larger segments, on average, has carried a bulk transfer."""
LOSSY_PERCENT: Final = 2
"""A link is reported as lossy from this loss on, until the loss has halved."""
LOSSY_ROUNDS_MIN: Final = 3
"""A short outage loses many segments, but in fewer rounds."""
CLEAN_SEGMENTS: Final = 150
"""Loss has ended after this many segments without any. At 5%, the chance of that is 1 in 2000."""
BUSY_US: Final = 10_000
"""A member whose timers are later than this is busy."""
WAITS_PER_PING: Final = 8
"""How many turns of a busy event loop a ping and its answer may take."""


@dataclass(frozen=True, slots=True)
class TcpSample:
    """The kernel's statistics of a connection. Counters start when the connection is opened.

    - `rtt_us`: the smoothed round trip
    - `retransmitted`, `sent`: numbers of segments
    - `rate_bps`: the latest delivery rate in bits per second
    - `app_limited`: the sender had nothing more to send at that time
    - `busy_us`: the time with data in transit
    - `limited_us`: the part of it during which a full buffer at either end slowed the transfer
    - `sent_bytes`: the size of the sent segments
    - `duplicates`: the retransmitted segments that the receiver already had
    """

    rtt_us: int
    retransmitted: int
    sent: int
    rate_bps: int
    app_limited: bool
    busy_us: int = 0
    limited_us: int = 0
    sent_bytes: int = 0
    duplicates: int = 0


@dataclass(frozen=True, slots=True)
class _Round:
    """The segments between two samples. `lost` is negative if duplicates are reported late."""

    sent: int
    lost: int


@dataclass(slots=True)
class LinkSamples:
    """The latest samples of one link."""

    _pings_us: deque[int] = field(default_factory=lambda: deque(maxlen=PINGS_MAX))
    _shortest_us: deque[int] = field(default_factory=lambda: deque(maxlen=HISTORY_PINGS_MAX))
    """The shortest of `_pings_us` after each ping, since the link last changed."""
    _tcp: deque[TcpSample] = field(default_factory=lambda: deque(maxlen=SAMPLES_MAX))
    _rates_bps: deque[int] = field(default_factory=lambda: deque(maxlen=RATES_MAX))
    _probed_bps: deque[int] = field(default_factory=lambda: deque(maxlen=RATES_MAX))
    _blocked_us: int = 0
    """For how long a full buffer held up the connection in the last round."""
    loss_percent: int = 0
    """The loss if it is high and lasts, or else 0. It ignores small changes."""

    def ping(self, rtt_us: int, late_us: int = 0) -> None:
        """Add the round trip of a ping."""
        assert rtt_us >= 0, f"a round trip of {rtt_us} us"
        known_us = min(self._pings_us, default=rtt_us)
        load_us = self._blocked_us + (WAITS_PER_PING * late_us if late_us > BUSY_US else 0)
        self._pings_us.append(min(rtt_us, known_us) if rtt_us <= known_us + load_us else rtt_us)
        shortest_us = min(self._pings_us)
        if not self._is_noise(shortest_us):
            self._shortest_us.clear()
        self._shortest_us.append(shortest_us)

    def _is_noise(self, shortest_us: int) -> bool:
        """True if jitter explains why the shortest ping differs from the reported round trip."""
        if len(self._pings_us) < PINGS_MAX:
            return False
        lower_us, higher_us = sorted((shortest_us, median_low(self._shortest_us)))
        # One very late ping makes the jitter large. That must not hide a large change.
        if higher_us > 2 * lower_us:
            return False
        jitter_us = _jitter(self._pings_us) or 0
        return higher_us - lower_us <= NOISE_JITTERS_MAX * jitter_us

    def tcp(self, sample: TcpSample, late_us: int = 0) -> None:
        """Add the kernel's statistics. If a counter went back, this is a new connection."""
        last = self._tcp[-1] if self._tcp else None
        if last is not None and (
            sample.sent < last.sent or sample.retransmitted < last.retransmitted
        ):
            self._tcp.clear()
            last = None
        self._tcp.append(sample)
        self._update_loss_percent()
        self._blocked_us = 0 if last is None else max(0, sample.limited_us - last.limited_us)
        if sample.rate_bps > 0 and late_us <= BUSY_US and _network_limited(sample, last):
            self._rates_bps.append(sample.rate_bps)

    def probed(self, rate_bps: int, late_us: int = 0) -> None:
        """Add the rate of a probe. The link can carry at least as much."""
        if late_us <= BUSY_US or rate_bps > max(self._probed_bps, default=0):
            self._probed_bps.append(rate_bps)

    def lost(self) -> None:
        """The connection was closed: drop all samples."""
        self._pings_us.clear()
        self._shortest_us.clear()
        self._tcp.clear()
        self._rates_bps.clear()
        self._probed_bps.clear()
        self.loss_percent = 0

    def link(self, enough_bps: int = 0) -> Link:
        """The current values. Those that were not measured are None.

        The rate of a probe counts only if it is at least `enough_bps`.
        """
        # A slow probe may only show that a process was busy. If it counted, load alone could move a
        # cluster on a fast network to PBFT.
        fast = [rate for rate in self._probed_bps if rate >= enough_bps]
        kernel_us = [sample.rtt_us for sample in self._tcp if sample.rtt_us > 0]
        round_trips_us = self._shortest_us or kernel_us[-1:]
        return Link(
            rtt_us=median_low(round_trips_us) if round_trips_us else None,
            jitter_us=_jitter(self._pings_us),
            loss=_loss(self._rounds()),
            rate_bps=max(fast or self._rates_bps, default=None),
        )

    def _rounds(self) -> list[_Round]:
        """The rounds without a bulk transfer, oldest first."""
        rounds = []
        for before, after in pairwise(self._tcp):
            sent = after.sent - before.sent
            retransmitted = after.retransmitted - before.retransmitted
            duplicates = after.duplicates - before.duplicates
            if after.sent_bytes - before.sent_bytes <= sent * BULK_SEGMENT_BYTES:
                rounds.append(_Round(sent, retransmitted - duplicates))
        return rounds

    def _update_loss_percent(self) -> None:
        rounds = _since_loss_began(self._rounds())
        is_lasting = sum(round_.lost > 0 for round_ in rounds) >= LOSSY_ROUNDS_MIN
        percent = 100 * (_loss(rounds) or 0)
        if not is_lasting or percent < LOSSY_PERCENT / 2:
            self.loss_percent = 0
        elif abs(percent - self.loss_percent) >= LOSSY_PERCENT:
            self.loss_percent = round(percent)


def _since_loss_began(rounds: list[_Round]) -> list[_Round]:
    """The rounds of a loss that still goes on. Earlier ones would make it look smaller."""
    first = len(rounds)
    clean_segments = 0
    for position, round_ in reversed(list(enumerate(rounds))):
        if round_.lost > 0:
            first = position
            clean_segments = 0
        else:
            clean_segments += round_.sent
        if clean_segments >= CLEAN_SEGMENTS:
            break
    return rounds[first:]


def _loss(rounds: list[_Round]) -> float | None:
    """The share of segments that were lost, or None if too few were sent."""
    sent = sum(round_.sent for round_ in rounds)
    if sent < SEGMENTS_MIN:
        return None
    lost = sum(round_.lost for round_ in rounds)
    return min(1.0, max(0, lost) / sent)


def _network_limited(sample: TcpSample, last: TcpSample | None) -> bool:
    """True if the network, and not the processes at its ends, limited the rate."""
    if sample.app_limited:
        return False
    busy_us = sample.busy_us - (last.busy_us if last else 0)
    limited_us = sample.limited_us - (last.limited_us if last else 0)
    return 2 * limited_us < busy_us


def _jitter(pings_us: deque[int]) -> int | None:
    """The mean difference between consecutive round trips, as in RFC 3550, section 6.4.1."""
    if len(pings_us) < 2:
        return None
    steps = [abs(after - before) for before, after in pairwise(pings_us)]
    return sum(steps) // len(steps)
