"""status.json: the supervisor's last status, as `dwcp status -o json` prints it.

The next supervisor reads it, as an operator reads the status of a resource. Losing it in a crash of
the machine costs little, so it is written without fsync.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from pydantic import ValidationError

from dwcp_operator.local.layout import ClusterFile, Layout
from dwcp_operator.resource.cluster import ClusterStatus
from dwcp_runtime.files import PUBLIC, replace_file

_FIELDS = frozenset(field.alias or name for name, field in ClusterStatus.model_fields.items())


def status_tree(
    file: ClusterFile, status: ClusterStatus, pids: Mapping[str, int], *, supervised: bool = True
) -> dict[str, Any]:
    """The status with the cluster's name, process ids, and replicas that are not members."""
    tree = status.manifest()
    names = {member.name for member in status.members}
    return {
        "cluster": file.name,
        "namespace": file.namespace,
        **{k: tree.get(k) for k in ("mode", "epoch", "term", "leader")},
        **tree,
        "supervised": supervised,
        "learners": [member.name for member in file.members if member.name not in names],
        "members": [
            {**member.model_dump(mode="json", by_alias=True), "pid": pids.get(member.name)}
            for member in status.members
        ],
    }


def write_status(
    layout: Layout, file: ClusterFile, status: ClusterStatus, pids: Mapping[str, int]
) -> None:
    """Replace status.json."""
    encoded = msgspec.json.encode(status_tree(file, status, pids))
    replace_file(layout.status, encoded, mode=PUBLIC, sync=False)


def read_status(layout: Layout) -> ClusterStatus | None:
    """The last status that a supervisor wrote, or None if it is missing or unreadable."""
    try:
        tree = msgspec.json.decode(layout.status.read_bytes(), type=dict[str, object])
        known = {key: value for key, value in tree.items() if key in _FIELDS and value is not None}
        members = msgspec.convert(known.get("members", []), list[dict[str, object]])
        known["members"] = [{k: v for k, v in one.items() if k != "pid"} for one in members]
        return ClusterStatus.model_validate(known)
    except (FileNotFoundError, msgspec.MsgspecError, ValidationError):
        return None


def forget_health(layout: Layout, file: ClusterFile) -> None:
    """Clear the cluster's health from the status, and keep what a new supervisor needs."""
    status = read_status(layout)
    if status is not None:
        members = tuple(m.model_copy(update={"ready": False}) for m in status.members)
        update = {"members": members, "conditions": (), "observed_generation": 0}
        write_status(layout, file, status.model_copy(update=update), {})
