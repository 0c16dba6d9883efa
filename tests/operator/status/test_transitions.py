"""The events that a change of the status causes."""

from __future__ import annotations

from typing import Any

from dwcp_operator.plan.observation import SwitchSeen
from dwcp_operator.resource.cluster import ClusterStatus, Condition, MemberStatus
from dwcp_operator.status.mode_reason import switch_status
from dwcp_operator.status.transitions import transitions


def condition(kind: Any, status: Any) -> Condition:
    return Condition(
        type=kind,
        status=status,
        reason="R",
        message="m",
        observed_generation=1,
        last_transition_time="2026-01-01T00:00:00Z",
    )


def status(term: int, available: str, *, ready: bool = True) -> ClusterStatus:
    member = MemberStatus(name="demo-0", id=0, role="follower", endpoint="http://x", ready=ready)
    return ClusterStatus(
        term=term,
        leader="demo-0",
        members=(member,),
        conditions=(condition("Available", available), condition("Degraded", "False")),
    )


def reasons(before: ClusterStatus | None, after: ClusterStatus) -> list[str]:
    return [str(t.reason) for t in transitions(before, after)]


def test_only_a_spread_that_is_lost_causes_a_warning() -> None:
    spread = ClusterStatus(genesis_hash="a" * 64)
    crowded = spread.model_copy(update={"conditions": (condition("ZonesSpread", "False"),)})
    assert [(t.reason, t.kind) for t in transitions(spread, crowded)] == [("SpreadLost", "Warning")]
    assert reasons(crowded, crowded) == reasons(ClusterStatus(), crowded) == []


def test_a_new_cluster_causes_no_warning() -> None:
    assert reasons(None, ClusterStatus(conditions=(condition("Available", "False"),))) == []


def test_losing_and_regaining_a_leader_causes_events_in_order() -> None:
    up, down = status(1, "True"), status(2, "False", ready=False)
    assert reasons(up, down) == ["LeaderChanged"], "the warnings are in warning_events.py"
    assert reasons(down, status(2, "True")) == ["MemberReady", "Available"]
    assert reasons(up, up) == []


def test_a_mode_switch_is_reported_once_with_its_measurements() -> None:
    numbers = SwitchSeen("Internet", "Datacenter", 70, "2026-01-01T00:00:00Z", rtt_us=1200)
    before = ClusterStatus(mode="Internet", epoch=0)
    after = ClusterStatus(mode="Datacenter", epoch=1, last_switch=switch_status(numbers))
    assert [(str(t.reason), t.note) for t in transitions(before, after)] == [
        ("ModeDecided", "Internet to Datacenter at index 70: round trip 1.20 ms"),
        ("ModeSwitched", "Datacenter runs now, in epoch 1"),
    ]
    assert reasons(after, after) == []
    fallen = after.model_copy(update={"mode": "Internet", "epoch": 2})
    assert reasons(after, fallen) == ["ModeSwitched"], "a fail-over was not decided"


def test_a_refresh_for_the_evidence_is_reported_once() -> None:
    before = status(1, "True")
    after = before.model_copy(update={"epoch": 1, "epoch_reason": "evidence"})
    assert [event.reason for event in transitions(before, after)] == ["EpochRefreshed"]
    assert not list(transitions(after, after))
