"""Turns the DWCPCluster resource into the planner's input, and chooses the revision to run.

A *revision* identifies one version of the members' Pod template. If a member does not come back
with a new revision, the status marks that revision as failed before anything is rolled back.
Otherwise the same update would start again. The mark applies until the user changes the template.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from dwcp.wire.records import machine_change_problem
from dwcp_operator.plan.observation import Desired, MemberObserved, Rolling
from dwcp_operator.resource.cluster import HAND_OVER_ANNOTATION, ClusterStatus, DWCPCluster
from dwcp_operator.resource.pods import DAYS, PodTemplate, Window, machine_setting
from dwcp_operator.resource.rules import size_bytes

MINUTE_MS: Final = 60_000
DAY_MS: Final = 24 * 60 * MINUTE_MS
WEEK_MS: Final = 7 * DAY_MS
_EPOCH_WEEKDAY: Final = 3
"""1 January 1970 was a Thursday."""


def opens_in_ms(window: Window, now_ms: int) -> int:
    """Milliseconds until the maintenance window opens, or 0 if it is open. Takes Unix time."""
    week_ms = (now_ms + _EPOCH_WEEKDAY * DAY_MS) % WEEK_MS
    waits = []
    hours, minutes = map(int, window.start.split(":"))
    for day in map(DAYS.index, window.days):
        opens_ms = day * DAY_MS + (hours * 60 + minutes) * MINUTE_MS
        since_ms = (week_ms - opens_ms) % WEEK_MS
        if since_ms < window.duration_minutes * MINUTE_MS:
            return 0
        waits.append(WEEK_MS - since_ms)
    return min(waits)


@dataclass(frozen=True, slots=True)
class Rollout:
    """The state of a rolling update.

    `template` is what the members should run now. `stable` is the last template that all ran.
    `failed` is the requested revision if it was rolled back. Then `template` is the stable one.
    """

    template: PodTemplate
    stable: PodTemplate | None
    failed: str | None

    @property
    def settled(self) -> bool:
        """Whether all members have run the template together. True if no stable one is known."""
        return self.stable is None or self.stable.revision == self.template.revision


def machine_problem(cluster: DWCPCluster, status: ClusterStatus | None) -> str | None:
    """Why the members cannot change to the state machine that the resource names, or None."""
    agreed = machine_setting(status.machine if status else None)
    return machine_change_problem(agreed, machine_setting(cluster.template.machine))


def rollout(cluster: DWCPCluster, status: ClusterStatus | None) -> Rollout:
    """The revision that members should run, given the resource and its last status."""
    known = status.upgrade if status is not None else None
    written = cluster.template
    if status is not None and machine_problem(cluster, status):
        written = written.model_copy(update={"machine": status.machine})
    if known is None:
        return Rollout(written, None, None)
    if known.failed == written.revision and known.stable and cluster.spec.upgrade.rollback:
        return Rollout(known.stable, known.stable, known.failed)
    return Rollout(written, known.stable, None)


def desired(
    cluster: DWCPCluster, target: Rollout, now_ms: int, present: tuple[str, ...] | None = None
) -> Desired:
    """The desired state; `now_ms` is Unix time, `present` are the current members."""
    upgrade = cluster.spec.upgrade
    window = upgrade.window
    return Desired(
        cluster=cluster.metadata.name,
        members=cluster.member_names if present is None else present,
        trust=cluster.spec.trust,
        count=cluster.spec.replicas,
        restore=cluster.spec.restore is not None,
        revision=target.template.revision,
        rolling=Rolling(
            deadline_ms=upgrade.step_deadline_ms,
            steady_ms=upgrade.settle_time_ms,
            opens_in_ms=0 if window is None else opens_in_ms(window, now_ms),
            settled=target.settled,
            failed=target.failed,
        ),
        volume_bytes=size_bytes(cluster.spec.storage.size) or 0,
        paused=cluster.paused,
        hibernate=cluster.spec.hibernate,
        replace_after_ms=cluster.spec.replace_after_ms,
        storage_class=cluster.spec.storage.storage_class_name,
        has_zones=bool(cluster.spec.placement.zones),
        removals=cluster.removals,
        hand_over=cluster.metadata.annotations.get(HAND_OVER_ANNOTATION),
    )


class RollReason(StrEnum):
    """Why a member is restarted by the operator."""

    IMAGE = "ImageChanged"
    RESOURCES = "ResourcesChanged"
    TEMPLATE = "PodTemplateChanged"
    REQUESTED = "RestartRequested"
    ROLLED_BACK = "RolledBack"
    VOLUME_GROWN = "VolumeGrown"
    HAND_OVER = "HandOverRequested"
    MOVED = "BetterSpread"
    CHANGED = "SpecChanged"


def roll_reason(target: Rollout, member: MemberObserved) -> RollReason:
    """Why this member is restarted. If several fields have changed, the first one counts."""
    if member.revision == target.template.revision:
        return RollReason.VOLUME_GROWN if member.needs_restart else RollReason.HAND_OVER
    if target.failed is not None:
        return RollReason.ROLLED_BACK
    old = target.stable
    new = target.template
    if old is None:
        return RollReason.CHANGED
    for before, after, reason in (
        (old.image, new.image, RollReason.IMAGE),
        (old.resources, new.resources, RollReason.RESOURCES),
        (old.pod_template, new.pod_template, RollReason.TEMPLATE),
        (old.restart, new.restart, RollReason.REQUESTED),
    ):
        if before != after:
            return reason
    return RollReason.CHANGED
