"""Decides which mode fits the measured network, and when to switch to it.

- `classify` compares the network with the thresholds.
- `settle` does the same, but keeps the present mode within the hysteresis.
- `consider` switches only if another mode has been better for a while (dwell), and the last switch
  is long enough ago (cool-down).

Unknown values are ignored. If too little is known, the present mode stays: for example, if the
round trip is short, but a minimum bandwidth is set and the bandwidth is unknown.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum

from dwcp.wire.constants import FIRST_DWELL_MS
from dwcp.wire.records import ModePolicy, Protocol, protocol_of
from dwcp_replica.consensus.modes.reach import Reach


class Mode(StrEnum):
    """The mode of a cluster."""

    DATACENTER = "Datacenter"
    HYBRID = "Hybrid"
    INTERNET = "Internet"


def mode_in_force(decided: Mode, protocol: Protocol) -> Mode:
    """The mode that is running. After a fail-over, this is not the decided one."""
    if protocol_of(decided) == protocol:
        return decided
    return Mode.INTERNET if protocol == "pbft" else Mode.DATACENTER


def fell_back(decided: Mode, runs: Mode) -> bool:
    """True if PBFT runs although the decided mode needs Raft."""
    return runs is Mode.INTERNET and protocol_of(decided) == "raft"


def classify(network: Reach, rules: ModePolicy) -> Mode | None:
    """The mode for this network, or None if too little is known."""
    rtt = network.rtt_us
    rate = network.rate_bps
    if (rate is not None and rate < rules.rate_bps) or (
        rtt is not None and rtt > rules.rtt_high_us
    ):
        return Mode.INTERNET
    if rtt is None:
        return None
    if rtt >= rules.rtt_low_us:
        return Mode.HYBRID
    return None if rate is None and rules.rate_bps else Mode.DATACENTER


def settle(present: Mode, network: Reach, rules: ModePolicy) -> Mode:
    """The mode for this network if `present` is the current one.

    The present mode stays if a network within the hysteresis of the measured one would still need
    it.
    """
    # Each switch interrupts the service. Without the margin, a network right at a threshold would
    # change the mode with every small variation.
    share = rules.hysteresis_permille / 1000
    for rtt_factor in (1.0, 1 - share, 1 + share):
        for rate_factor in (1.0, 1 - share, 1 + share):
            if classify(_scaled(network, rtt_factor, rate_factor), rules) is present:
                return present
    return classify(network, rules) or present


def _scaled(network: Reach, rtt_factor: float, rate_factor: float) -> Reach:
    rtt = network.rtt_us
    rate = network.rate_bps
    return replace(
        network,
        rtt_us=None if rtt is None else round(rtt * rtt_factor),
        rate_bps=None if rate is None else round(rate * rate_factor),
    )


@dataclass(frozen=True, slots=True)
class Decision:
    """The decision so far. It is replicated state, and times are agreed time in milliseconds.

    `asked` is another mode that has fitted the network without interruption since `asked_since_ms`.
    """

    mode: Mode
    asked: Mode | None = None
    asked_since_ms: int = 0
    switched_ms: int | None = None


def consider(
    decision: Decision, network: Reach, now_ms: int, rules: ModePolicy
) -> tuple[Decision, Mode | None]:
    """Process the current reports. Returns the new decision, and its mode if that changed."""
    wanted = settle(decision.mode, network, rules)
    if wanted is decision.mode:
        return replace(decision, asked=None), None
    # The dwell time starts again whenever another mode fits, so a short disturbance causes no
    # switch.
    if wanted is not decision.asked:
        decision = replace(decision, asked=wanted, asked_since_ms=now_ms)
    first = decision.switched_ms is None
    dwell_ms = min(rules.dwell_ms, FIRST_DWELL_MS) if first else rules.dwell_ms
    is_cooled_down = first or now_ms - (decision.switched_ms or 0) >= rules.cooldown_ms
    if is_cooled_down and now_ms - decision.asked_since_ms >= dwell_ms:
        return replace(decision, mode=wanted, asked=None, switched_ms=now_ms), wanted
    return decision, None
