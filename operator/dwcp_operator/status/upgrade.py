"""Records the members' revisions, and their state machine, in the status."""

from __future__ import annotations

from dwcp.wire.records import EpochRecord
from dwcp_operator.plan.desired_state import Rollout
from dwcp_operator.plan.steps import ReportRollFailed
from dwcp_operator.resource.cluster import DWCPCluster, UpgradeStatus
from dwcp_operator.resource.pods import Machine
from dwcp_operator.status.conditions import Situation


def machine_status(record: EpochRecord, seen: Situation) -> dict[str, object]:
    """The machine's fields in the status. A liar can only make the user keep older code."""
    if (agreed := record.settings.machine) is None:
        return {}
    needed = [m.report.machine_version_needed if m.report else None for m in seen.observed.members]
    oldest = min([agreed.version, *filter(None, needed)]) if all(needed) else None
    machine = Machine(name=agreed.name, version=agreed.version)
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
