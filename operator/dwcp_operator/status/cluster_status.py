"""Assembles the status of a resource from an observation and the previous status."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, get_args

from dwcp.wire.records import EpochRecord, Mode
from dwcp.wire.status import CLOCK_SKEW_S, DiskView, StoreView
from dwcp_operator.plan.desired_state import Rollout
from dwcp_operator.plan.observation import MemberObserved
from dwcp_operator.plan.steps import ReportRollFailed
from dwcp_operator.resource.cluster import (
    ClusterStatus,
    DWCPCluster,
    MemberStatus,
    Role,
    UpgradeStatus,
)
from dwcp_operator.resource.pods import MachineSpec
from dwcp_operator.resource.store import DiskStatus, StoreStatus
from dwcp_operator.status.conditions import Reason, Situation, conditions, summary, with_history
from dwcp_operator.status.phrases import mode_reason
from dwcp_runtime.wire.log import WALL_MS_MAX

SELECTOR_LABEL = "dwcp.dev/cluster"
_WITH_QUORUM = (
    Reason.REQUESTS_SUCCEED,
    Reason.REQUESTS_FAIL,
    Reason.CHECKING,
    Reason.STORE_FULL,
    Reason.NOT_CHECKED,
)


def cluster_status(
    seen: Situation,
    *,
    generation: int,
    cluster_id: str | None,
    before: ClusterStatus | None,
    now: str,
    failing: Mapping[str, str] | None = None,
) -> ClusterStatus:
    """The part of the status that follows from an observation.

    `before` is the last one, `now` the time (RFC 3339); `failing` says since when members fail.
    """
    seen = with_history(seen, before.conditions if before else ())
    genesis = seen.observed.genesis
    agreed = seen.agreed
    members = tuple(
        _member(seen, seen.observed.member(name), (failing or {}).get(name))
        for name in seen.desired.members
    )
    ready = sum(m.ready for m in members)
    return ClusterStatus(
        observed_generation=generation,
        mode=_mode(agreed.mode),
        mode_reason=mode_reason(seen.desired.mode, agreed.mode, agreed.round_trip_us),
        last_seen=max((m.report.seen_at for m in seen.observed.members if m.report), default=now),
        summary=summary(seen),
        epoch=agreed.epoch,
        term=agreed.view,
        leader=agreed.primary,
        ready=f"{ready}/{seen.n}",
        tolerates=f"{seen.down_max} down, {seen.liars} lying",
        replicas=len([m for m in members if m.role != "stopped"]),
        selector=f"{SELECTOR_LABEL}={seen.desired.cluster}",
        cluster_id=cluster_id,
        genesis_hash=genesis.hash.hex() if genesis is not None else None,
        store=None if agreed.store is None else _store(agreed.store),
        members=members,
        conditions=conditions(seen, generation, before.conditions if before else (), now),
    )


def _store(store: StoreView) -> StoreStatus:
    return StoreStatus(
        size_bytes=store.size_bytes,
        data_bytes=store.data_bytes,
        retained_bytes=store.retained_bytes,
        quota_bytes=store.quota_bytes,
    )


def _disk(disk: DiskView) -> DiskStatus:
    return DiskStatus(used_bytes=disk.used_bytes, free_bytes=disk.free_bytes)


def _mode(mode: str | None) -> Mode | None:
    return next((one for one in get_args(Mode) if one == mode), None)


def available_reason(status: ClusterStatus | None) -> str | None:
    """The reason of the condition Available, or None if there is none."""
    shown = status.conditions if status is not None else ()
    return next((c.reason for c in shown if c.type == "Available"), None)


def has_quorum(status: ClusterStatus | None) -> bool:
    """True if a quorum votes. Writes may still fail."""
    return available_reason(status) in _WITH_QUORUM


def is_available(status: ClusterStatus | None) -> bool:
    """True if the condition Available holds."""
    return available_reason(status) == Reason.REQUESTS_SUCCEED


def _skew_s(skew_ms: int | None) -> int | None:
    if skew_ms is None or abs(skew_ms) < CLOCK_SKEW_S * 1000:
        return None
    return round(max(-WALL_MS_MAX, min(skew_ms, WALL_MS_MAX)) / 1000)  # a liar can name any number


def _member(seen: Situation, member: MemberObserved, failing_since: str | None) -> MemberStatus:
    report = member.report
    agreed = seen.agreed
    role: Role = "leader" if agreed.primary == member.name else "follower"
    if report is None and member.name not in seen.good:
        awaits_genesis = not (seen.begun or member.is_remote)
        role = "stopped" if not member.running else "waiting" if awaits_genesis else "unknown"
    return MemberStatus(
        name=member.name,
        role=role,
        endpoint=member.endpoint,
        ready=member.name in seen.good and not (report and report.divergence),
        illness=report.illness if report else None,
        clock_skew_seconds=_skew_s(report.clock_skew_ms) if report else None,
        suspicion=agreed.suspected.get(member.name),
        applied_index=report.applied_index if report else None,
        lag=max(0, agreed.final_index - report.applied_index) if report else None,
        disk=_disk(report.disk) if report and report.disk else None,
        failing_since=failing_since,
        node=member.node,
        zone=member.zone,
        revision=member.revision or None,
    )


def machine_status(record: EpochRecord, seen: Situation) -> dict[str, object]:
    """The machine's fields in the status. A liar can only make the user keep older code."""
    if (agreed := record.settings.machine) is None:
        return {}
    needed = [m.report.machine_version_needed if m.report else None for m in seen.observed.members]
    oldest = min([agreed.version, *filter(None, needed)]) if all(needed) else None
    machine = MachineSpec(name=agreed.name, version=agreed.version)
    return {"machine": machine, "oldest_machine_version": oldest}


def upgrade_status(cluster: DWCPCluster, target: Rollout, seen: Situation) -> UpgradeStatus:
    """The revisions to record in the status."""
    revision = target.template.revision
    members = seen.observed.own(seen.desired.members)
    updated = [m for m in members if m.running and m.revision == revision]
    all_run = len(updated) == len(members) and all(m.name in seen.good for m in members)
    stable = target.template if all_run else target.stable
    gave_up = any(isinstance(step, ReportRollFailed) for step in seen.steps)
    can_go_back = cluster.spec.upgrade.rollback and target.failed is None and not target.settled
    return UpgradeStatus(
        revision=revision,
        updated=len(updated),
        stable=stable,
        failed=revision if gave_up and can_go_back else target.failed,
    )


CONFIRMATIONS: Final = 3
"""A lost quorum is reported after this many consecutive observations."""
CONFIRMATIONS_IN_CHANGE: Final = 20
"""The same while the members change their leader or their epoch, which takes a moment."""


class QuorumLossFilter:
    """Counts the consecutive observations in which one cluster had no quorum.

    Members answer one after the other. While the leader hands over, some are already in the new
    term and others are not, so that a single observation may miss a quorum that exists.
    """

    def __init__(self) -> None:
        self._misses = 0

    def is_unconfirmed(
        self, before: ClusterStatus | None, after: ClusterStatus, quorum: int
    ) -> bool:
        """True if `after` reports a lost quorum that too few observations have confirmed."""
        lost = has_quorum(before) and available_reason(after) == Reason.QUORUM_LOST
        self._misses = self._misses + 1 if lost else 0
        is_changing = lost and before is not None and _is_changing(before, after, quorum)
        return lost and self._misses < (CONFIRMATIONS_IN_CHANGE if is_changing else CONFIRMATIONS)


def _is_changing(before: ClusterStatus, after: ClusterStatus, quorum: int) -> bool:
    """True if enough members answer for a quorum, or if a sound cluster is being changed."""
    shown = {(c.type, c.status) for c in before.conditions}
    answering = sum(member.role in ("leader", "follower") for member in after.members)
    return answering >= quorum or {("Progressing", "True"), ("Degraded", "False")} <= shown
