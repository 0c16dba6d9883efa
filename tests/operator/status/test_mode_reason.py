from __future__ import annotations

import pytest

from dwcp_operator.plan.observation import ModeRule
from dwcp_operator.status.mode_reason import mode_reason

AUTO = ModeRule(near_ms=10, far_ms=50)


@pytest.mark.parametrize(
    ("rule", "runs", "round_trip_us", "reason"),
    [
        (AUTO, "Datacenter", 1100, "Datacenter: 1.1 ms to a quorum, below 10 ms"),
        (AUTO, "Hybrid", 25_000, "Hybrid: 25.0 ms to a quorum, between 10 and 50 ms"),
        (
            AUTO,
            "Internet",
            1100,
            "Internet: 1.1 ms to a quorum, below 10 ms; switches to Datacenter if this lasts",
        ),
        (AUTO, "Internet", None, "Internet: the round trip to a quorum is unknown"),
        (AUTO, None, 1100, "Unknown: too few members report the same mode"),
        (ModeRule(fixed="Datacenter"), "Datacenter", 80_000, "Datacenter: set by spec.mode"),
        (
            ModeRule(fixed="Datacenter"),
            "Internet",
            80_000,
            "Internet: Datacenter is set by spec.mode and takes over as soon as the members agree",
        ),
    ],
)
def test_the_mode_reason_names_the_rule_and_the_measurement(
    rule: ModeRule, runs: str | None, round_trip_us: int | None, reason: str
) -> None:
    assert mode_reason(rule, runs, round_trip_us) == reason
