"""The desired and the recorded revision. A rolled-back change must not loop."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from dwcp_operator.plan.desired_state import RollReason, desired, roll_reason, rollout
from dwcp_operator.plan.observation import GenesisHeld, MemberObserved, Observed, Volume
from dwcp_operator.plan.planner import plan
from dwcp_operator.plan.steps import PlanStep, ReportRollFailed
from dwcp_operator.resource.cluster import ClusterStatus, DWCPCluster, UpgradeStatus
from dwcp_operator.status.cluster_status import upgrade_status
from dwcp_operator.status.situation import situation
from support.kube.reports import healthy_report
from support.kube.subjects import resource

NAMES = tuple(f"demo-{i}" for i in range(4))
HELD = GenesisHeld(b"g" * 32, dict.fromkeys(NAMES, b"k"), frozenset(NAMES), published=True)
REPORT = healthy_report(view=0, final_index=9, applied_index=9)
GOOD = {"image": "dwcp:good"}
BAD = {"image": "dwcp:bad"}
BACK = {"rollback": True}


def cluster(annotations: dict[str, str] | None = None, **spec: Any) -> DWCPCluster:
    raw = resource(**spec)
    raw["metadata"]["annotations"] = annotations or {}
    return DWCPCluster.model_validate(raw)


def seen(*revisions: str, down: int | None = None) -> Observed:
    members = [
        MemberObserved(
            name=name,
            volume=Volume.PRESENT,
            running=True,
            identity=b"k",
            report=REPORT,
            revision=revision,
            serving=True,
            steady_for_ms=10**9,
        )
        for name, revision in zip(NAMES, revisions, strict=True)
    ]
    if down is not None:
        members[down] = replace(
            members[down], report=None, serving=False, unready_for_ms=10**9, steady_for_ms=0
        )
    return Observed(keys=True, genesis=HELD, members=tuple(members))


class Story:
    """Runs rounds as the reconciler does: only the status is kept between rounds."""

    def __init__(self) -> None:
        self.status: ClusterStatus | None = None
        self.upgrade: UpgradeStatus | None = None

    def round(self, wanted: DWCPCluster, observed: Observed) -> tuple[PlanStep, ...]:
        target = rollout(wanted, self.status)
        want = desired(wanted, target, 0)
        steps = plan(want, observed)
        self.upgrade = upgrade_status(wanted, target, situation(want, observed, steps))
        self.status = ClusterStatus(upgrade=self.upgrade)
        return steps


def revision_of(**spec: Any) -> str:
    return cluster(**spec).template.revision


def test_what_all_members_run_together_is_remembered_as_stable() -> None:
    story = Story()
    good = revision_of(**GOOD)
    story.round(cluster(**GOOD), seen(*[good] * 4, down=2))
    assert story.upgrade is not None
    assert story.upgrade.stable is None
    story.round(cluster(**GOOD), seen(*[good] * 4))
    assert story.upgrade.stable == cluster(**GOOD).template
    assert story.upgrade.updated == 4


def failed_story(**upgrade: Any) -> tuple[Story, tuple[PlanStep, ...]]:
    story = Story()
    good = revision_of(**GOOD)
    bad = revision_of(**BAD)
    story.round(cluster(**GOOD), seen(*[good] * 4))
    wanted = cluster(**BAD, upgrade=upgrade)
    return story, story.round(wanted, seen(good, good, bad, good, down=2))


def test_a_failed_update_without_rollback_keeps_the_new_revision() -> None:
    story, steps = failed_story()
    assert steps[-1] == ReportRollFailed("demo-2", revision_of(**BAD))
    assert story.upgrade is not None
    assert story.upgrade.failed is None
    assert rollout(cluster(**BAD), story.status).template == cluster(**BAD).template


def test_a_rollback_returns_to_the_stable_revision_and_stays_there() -> None:
    good = revision_of(**GOOD)
    bad = revision_of(**BAD)
    story, steps = failed_story(**BACK)
    assert not [s for s in steps if type(s).__name__ == "RollMember"], "first it is written down"
    assert story.upgrade is not None
    assert story.upgrade.failed == bad
    wanted = cluster(**BAD, upgrade=BACK)
    (undo,) = [
        s
        for s in story.round(wanted, seen(good, good, bad, good, down=2))
        if type(s).__name__ == "RollMember"
    ]
    assert getattr(undo, "member", None) == "demo-2"
    for _ in range(3):
        assert story.round(wanted, seen(*[good] * 4)) == (), "neither forward nor back"
    assert story.upgrade.failed == bad
    assert story.upgrade.revision == good


def test_a_failure_of_the_last_member_rolls_back_all_members() -> None:
    """No Pod of the old revision is left, so only the status still records that revision."""
    good = revision_of(**GOOD)
    bad = revision_of(**BAD)
    story = Story()
    story.round(cluster(**GOOD), seen(*[good] * 4))
    wanted = cluster(**BAD, upgrade=BACK)
    story.round(wanted, seen(*[bad] * 4, down=0))
    assert story.upgrade is not None
    assert story.upgrade.failed == bad
    assert rollout(wanted, story.status).template == cluster(**GOOD).template


def test_a_new_change_or_a_restart_ends_a_rollback() -> None:
    story, _ = failed_story(**BACK)
    for again in (
        cluster(image="dwcp:better", upgrade=BACK),
        cluster({"dwcp.dev/restart": "1"}, **BAD, upgrade=BACK),
    ):
        target = rollout(again, story.status)
        assert target.template == again.template
        assert target.failed is None


def test_there_is_no_rollback_without_a_stable_revision() -> None:
    story = Story()
    bad = revision_of(**BAD)
    wanted = cluster(**BAD, upgrade=BACK)
    story.round(wanted, seen(*[bad] * 4, down=1))
    assert story.upgrade is not None
    assert story.upgrade.failed is None


def test_a_crash_after_a_finished_update_causes_no_rollback() -> None:
    story = Story()
    good = revision_of(**GOOD)
    wanted = cluster(**GOOD, upgrade=BACK)
    story.round(wanted, seen(*[good] * 4))
    steps = story.round(wanted, seen(*[good] * 4, down=3))
    assert not [s for s in steps if isinstance(s, ReportRollFailed)]
    assert story.upgrade is not None
    assert story.upgrade.failed is None


@pytest.mark.parametrize(
    ("change", "annotations", "reason"),
    [
        (BAD, {}, RollReason.IMAGE),
        ({**GOOD, "resources": {"limits": {"cpu": "1"}}}, {}, RollReason.RESOURCES),
        ({**GOOD, "podTemplate": {"spec": {"priorityClassName": "x"}}}, {}, RollReason.TEMPLATE),
        (GOOD, {"dwcp.dev/restart": "now"}, RollReason.REQUESTED),
    ],
)
def test_a_restart_names_the_change_that_caused_it(
    change: dict[str, Any], annotations: dict[str, str], reason: RollReason
) -> None:
    good = revision_of(**GOOD)
    story = Story()
    story.round(cluster(**GOOD), seen(*[good] * 4))
    target = rollout(cluster(annotations, **change), story.status)
    old = MemberObserved(name="demo-0", revision=good)
    assert roll_reason(target, old) is reason
    current = replace(old, revision=target.template.revision)
    assert roll_reason(target, replace(current, needs_restart=True)) is RollReason.VOLUME_GROWN
    assert roll_reason(target, current) is RollReason.HAND_OVER
    assert roll_reason(replace(target, failed="x"), old) is RollReason.ROLLED_BACK
    assert roll_reason(replace(target, stable=None), old) is RollReason.CHANGED


@pytest.mark.parametrize(
    ("value", "paused"), [("true", True), ("yes", True), ("false", False), ("", False)]
)
def test_any_value_but_false_or_empty_pauses_a_cluster(value: str, paused: bool) -> None:
    assert cluster({"dwcp.dev/paused": value}).paused is paused
    assert not cluster().paused


def test_the_maintenance_window_comes_from_the_resource() -> None:
    wanted = cluster(upgrade={"window": {"start": "02:00", "durationMinutes": 60}})
    target = rollout(wanted, None)
    hour_ms = 3_600_000
    assert desired(wanted, target, 0).rolling.opens_in_ms == 2 * hour_ms
    assert desired(wanted, target, 2 * hour_ms).rolling.opens_in_ms == 0
    assert desired(wanted, target, 3 * hour_ms).rolling.opens_in_ms == 23 * hour_ms
    assert desired(cluster(), target, 0).rolling.opens_in_ms == 0
