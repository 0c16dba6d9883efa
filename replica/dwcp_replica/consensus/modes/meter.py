"""Measures one link, with signed pings and with the kernel's statistics of its TCP connection.

The shortest of the latest pings counts, because a busy process delays some of them. A lying peer
can answer late, but not too early, because its answer contains the signed nonce of the ping. The
kernel's value is used only until the first answer arrives: if there is a proxy between the members,
the kernel measures only the distance to the proxy. For the same reason, the loss is that of the
first hop.

A transfer can also be slow because the sender had nothing to send, or because the receiver did not
read. A rate therefore counts only if the kernel reports that neither was the case. A probe is
always limited by the processes at both ends, too. It can prove that a link is fast, but not that it
is slow.

At full load, every ping waits for a processor or behind large messages. A sample that this can
explain does not make the link look worse. Otherwise load alone would change the protocol or the
leader. `late_us` is how late the measuring member's own timers have been recently.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from dwcp_replica.consensus.modes.reach import Link

SAMPLES_MAX: Final = 16
PINGS_MAX: Final = 10
"""Two rounds of pings. A longer round trip shows only after all shorter ones have dropped out."""
RATES_MAX: Final = 3
"""A small number, so that a drop in bandwidth is noticed soon."""
SEGMENTS_MIN: Final = 100
"""The minimum number of segments to estimate a loss of about one percent."""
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
    """

    rtt_us: int
    retransmitted: int
    sent: int
    rate_bps: int
    app_limited: bool
    busy_us: int = 0
    limited_us: int = 0


@dataclass(slots=True)
class LinkSamples:
    """The latest samples of one link."""

    _pings_us: deque[int] = field(default_factory=lambda: deque(maxlen=PINGS_MAX))
    _tcp: deque[TcpSample] = field(default_factory=lambda: deque(maxlen=SAMPLES_MAX))
    _rates_bps: deque[int] = field(default_factory=lambda: deque(maxlen=RATES_MAX))
    _probed_bps: deque[int] = field(default_factory=lambda: deque(maxlen=RATES_MAX))
    _blocked_us: int = 0
    """For how long a full buffer held up the connection in the last round."""

    def ping(self, rtt_us: int, late_us: int = 0) -> None:
        """Add the round trip of a ping."""
        assert rtt_us >= 0, f"a round trip of {rtt_us} us"
        known_us = min(self._pings_us, default=rtt_us)
        load_us = self._blocked_us + (WAITS_PER_PING * late_us if late_us > BUSY_US else 0)
        self._pings_us.append(min(rtt_us, known_us) if rtt_us <= known_us + load_us else rtt_us)

    def tcp(self, sample: TcpSample, late_us: int = 0) -> None:
        """Add the kernel's statistics. If a counter went back, this is a new connection."""
        last = self._tcp[-1] if self._tcp else None
        if last is not None and (
            sample.sent < last.sent or sample.retransmitted < last.retransmitted
        ):
            self._tcp.clear()
            last = None
        self._tcp.append(sample)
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
        self._tcp.clear()
        self._rates_bps.clear()
        self._probed_bps.clear()

    def link(self, enough_bps: int = 0) -> Link:
        """The current values. Those that were not measured are None.

        The rate of a probe counts only if it is at least `enough_bps`.
        """
        # A slow probe may only show that a process was busy. If it counted, load alone could move a
        # cluster on a fast network to PBFT.
        fast = [rate for rate in self._probed_bps if rate >= enough_bps]
        kernel_us = [sample.rtt_us for sample in self._tcp if sample.rtt_us > 0]
        return Link(
            rtt_us=min(self._pings_us or kernel_us[-1:], default=None),
            jitter_us=_jitter(self._pings_us),
            loss=self._loss(),
            rate_bps=max(fast or self._rates_bps, default=None),
        )

    def _loss(self) -> float | None:
        """The share of segments that were retransmitted, or None."""
        if len(self._tcp) < 2:
            return None
        sent = self._tcp[-1].sent - self._tcp[0].sent
        if sent < SEGMENTS_MIN:
            return None
        return min(1.0, (self._tcp[-1].retransmitted - self._tcp[0].retransmitted) / sent)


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
