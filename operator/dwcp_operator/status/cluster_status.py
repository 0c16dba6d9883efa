"""Assembles the status of a resource from an observation and the previous status."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from dwcp.wire.envelope import WALL_MS_MAX
from dwcp.wire.status import CLOCK_SKEW_S, DiskView, StoreView
from dwcp_operator.plan.observation import MemberObserved
from dwcp_operator.resource.access import AccessStatus
from dwcp_operator.resource.cluster import (
    ClusterStatus,
    MembershipStatus,
    MemberStatus,
    UpgradeStatus,
)
from dwcp_operator.resource.modes import ModeChangeStatus
from dwcp_operator.resource.store import DiskStatus, StoreStatus
from dwcp_operator.status.conditions import Reason, Situation, conditions, summary, with_history
from dwcp_operator.status.mode_reason import mode_reason, switch_status

SELECTOR_LABEL = "dwcp.dev/cluster"
MODE_CHANGES_MAX = 5
_WITH_QUORUM = (
    Reason.REQUESTS_SUCCEED,
    Reason.REQUESTS_FAIL,
    Reason.CHECKING,
    Reason.STORE_FULL,
    Reason.NOT_CHECKED,
)
Mode = Literal["Datacenter", "Hybrid", "Internet"]


def cluster_status(
    seen: Situation,
    *,
    generation: int,
    cluster_id: str | None,
    before: ClusterStatus | None,
    now: str,
    upgrade: UpgradeStatus | None = None,
    membership: MembershipStatus | None = None,
    access: tuple[AccessStatus, ...] = (),
    failing: Mapping[str, str] | None = None,
) -> ClusterStatus:
    """The whole status, except for platform-specific fields.

    `before` is the last one, `now` the time (RFC 3339); `failing` says since when members fail.
    """
    seen = with_history(seen, before.conditions if before else ())
    genesis, agreed = seen.observed.genesis, seen.agreed
    reason = mode_reason(seen.desired.mode, agreed.mode, agreed.round_trip_us)
    members = tuple(
        _member(seen, number, seen.observed.member(name)).model_copy(
            update={"failing_since": (failing or {}).get(name)}
        )
        for number, name in enumerate(seen.desired.members)
    )
    ready = sum(m.ready for m in members)
    return ClusterStatus(
        observed_generation=generation,
        mode=_mode(agreed.mode),
        mode_reason=reason,
        mode_changes=_mode_changes(before, _mode(agreed.mode), reason, now),
        summary=summary(seen),
        last_switch=None if agreed.switch is None else switch_status(agreed.switch),
        epoch=agreed.epoch,
        epoch_reason=agreed.epoch_reason,
        term=agreed.view,
        leader=agreed.primary,
        ready=f"{ready}/{seen.n}",
        tolerates=f"{seen.down_max} down, {seen.liars} lying",
        ready_replicas=ready,
        replicas=len([m for m in members if m.role != "stopped"]),
        selector=f"{SELECTOR_LABEL}={seen.desired.cluster}",
        cluster_id=cluster_id,
        genesis_hash=genesis.hash.hex() if genesis is not None else None,
        store=None if agreed.store is None else _store(agreed.store),
        membership=membership,
        upgrade=upgrade,
        access=access,
        members=members,
        conditions=conditions(seen, generation, before.conditions if before else (), now),
    )


def _store(store: StoreView) -> StoreStatus:
    return StoreStatus(
        size_bytes=store.size_bytes,
        data_bytes=store.data_bytes,
        quota_bytes=store.quota_bytes,
        full=store.full,
    )


def _disk(disk: DiskView) -> DiskStatus:
    return DiskStatus(used_bytes=disk.used_bytes, free_bytes=disk.free_bytes, low=disk.is_low)


def _mode_changes(
    before: ClusterStatus | None, runs: Mode | None, reason: str, now: str
) -> tuple[ModeChangeStatus, ...]:
    """Earlier changes of the mode, and the one that is new since the last status."""
    if before is None:
        return ()
    if runs is None or before.mode in (None, runs):
        return before.mode_changes
    new = ModeChangeStatus(time=now, before=before.mode, reason=reason)
    return (new, *before.mode_changes)[:MODE_CHANGES_MAX]


def _mode(mode: str | None) -> Mode | None:
    match mode:
        case "Datacenter" | "Hybrid" | "Internet":
            return mode
        case _:
            return None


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


def _member(seen: Situation, number: int, member: MemberObserved) -> MemberStatus:
    report, revision = member.report, member.revision or None
    if report is None:
        return MemberStatus(
            name=member.name,
            id=number,
            role="stopped" if not member.running else "unknown" if member.is_remote else "waiting",
            endpoint=member.endpoint,
            ready=False,
            suspicion=seen.agreed.suspected.get(member.name),
            node=member.node,
            zone=member.zone,
            revision=revision,
        )
    return MemberStatus(
        name=member.name,
        id=number,
        role="leader" if seen.agreed.primary == member.name else "follower",
        mode=_mode(report.mode),
        endpoint=member.endpoint,
        ready=member.name in seen.good,
        healthy=report.illness is None,
        illness=report.illness,
        clock_skew_seconds=_skew_s(report.clock_skew_ms),
        suspicion=seen.agreed.suspected.get(member.name),
        applied_index=report.applied_index,
        lag=max(0, seen.agreed.final_index - report.applied_index),
        term=report.view,
        term_reason=report.view_reason,
        disk=None if report.disk is None else _disk(report.disk),
        last_seen=report.seen_at,
        node=member.node,
        zone=member.zone,
        revision=revision,
    )
