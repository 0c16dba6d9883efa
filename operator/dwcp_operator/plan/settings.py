"""Converts the resource's mode and other settings to the settings of an epoch record.

All members must change these at the same log entry, so each change is an order signed with the
admin key, and begins a new epoch.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

import msgspec

from dwcp.wire.records import (
    EpochRecord,
    Origin,
    Protocol,
    Settings,
    decode_settings,
    machine_change_problem,
)
from dwcp_operator.plan.differences import setting_changes
from dwcp_operator.plan.growth import has_grown
from dwcp_operator.plan.observation import Desired, MemberObserved
from dwcp_operator.resource import rules
from dwcp_operator.resource.cluster import ClusterSpec
from dwcp_operator.resource.pods import PodTemplate, machine_setting
from dwcp_operator.resource.store import quota_bytes as largest_quota
from dwcp_runtime.wire.volume import MIB, documents_file_bytes

LACKS_CODE: Final = "its members have not started with the machine's new code"


def machine_obstacle(
    record: EpochRecord,
    wanted: Settings,
    members: Collection[MemberObserved],
    template: PodTemplate | None,
) -> str | None:
    """Why the next epoch cannot have the wanted machine yet, or None.

    All members have voted with `template`, so those that still run it have its machine's code.
    """
    old = record.settings.machine
    new = wanted.machine
    if template and machine_setting(template.machine) == new:
        members = [member for member in members if member.revision != template.revision]
    waits = LACKS_CODE if members else None
    return None if old == new else machine_change_problem(old, new) or waits


def settings_of(
    spec: ClusterSpec,
    record: EpochRecord,
    members: Collection[MemberObserved],
    template: PodTemplate | None = None,
) -> Settings:
    """The settings for the epoch after `record`.

    A setting waits for its cluster version. The quota does not rise while one of `members` has a
    smaller volume than the spec asks for. For `template`, see `machine_obstacle`.
    """
    if spec.policy is not None:
        return record.settings  # only the policy changes them
    wanted = decode_settings(spec.settings.encoded(record.version))
    if machine_obstacle(record, wanted, members, template):
        wanted = msgspec.structs.replace(wanted, machine=record.settings.machine)
    volume_bytes = rules.size_bytes(spec.storage.size) or 0
    if all(has_grown(member, volume_bytes) for member in members):
        return wanted
    quota_bytes = min(wanted.quota_bytes, record.settings.quota_bytes)
    return msgspec.structs.replace(wanted, quota_bytes=quota_bytes)


def restore_problem(origin: Origin, spec: ClusterSpec) -> str | None:
    """Why a backup does not fit into a cluster with this spec, or None if it does."""
    if spec.policy and spec.policy.origin and origin.hash() != spec.policy.encoded().origin:
        return (
            f"spec.policy.origin does not match this backup, which ends at entry {origin.index}: "
            "all sites need the same file and the same acceptedLoss"
        )
    quota_bytes = spec.quota_bytes
    # The history takes room too until it is deleted, but only on the volume.
    volume_bytes = 3 * largest_quota(None, spec.storage.size, spec.log_retention) // 2
    for what, size_bytes, bytes_max in (
        ("data", origin.data_bytes, quota_bytes),
        ("documents", origin.documents_bytes, documents_file_bytes(quota_bytes) // 2),
        ("data and history", origin.size_bytes, volume_bytes),
    ):
        if size_bytes > bytes_max:
            return (
                f"the backup has {-(-size_bytes // MIB)} MiB of {what}, and the cluster has room "
                f"for {bytes_max // MIB} MiB: use the spec.storage.size and spec.quota of the "
                "cluster that was backed up, or larger ones"
            )
    if spec.site and not spec.policy:
        return None  # its first policy will name the machine and the append-only prefixes
    shared, path = (spec.policy, "spec.policy") if spec.policy else (spec, "spec")
    kept = shared.append_only or ()
    if lifted := [one for one in origin.append_only if not one.startswith(kept)]:
        return (
            f"the backup has append-only prefixes: add {lifted} to {path}.appendOnly. "
            "You can remove them once the new cluster runs"
        )
    return machine_change_problem(origin.machine, machine_setting(shared.machine))


def protocol_for(record: EpochRecord, wanted: Settings) -> Protocol:
    """The protocol of the next epoch, once `wanted` are its settings.

    The present one stays if the members choose by measuring, and if the mode was not changed:
    Raft may just have given way to PBFT after a failure.
    """
    policy = wanted.modes
    if policy.detect or policy == record.settings.modes:
        return record.protocol
    return policy.protocol


def with_settings(
    desired: Desired,
    record: EpochRecord | None,
    spec: ClusterSpec,
    members: Collection[MemberObserved] = (),
    template: PodTemplate | None = None,
) -> Desired:
    """`desired` plus the settings that the record lacks. Unchanged before the genesis."""
    if record is None:
        return desired
    wanted = settings_of(spec, record, members, template)
    due = () if desired.has_policy else tuple(setting_changes(record.settings, wanted))
    return replace(
        desired, settings=due, mode=(record.settings if record.has_sites else wanted).modes
    )
