"""Decides which reconcile loop to wake when a watched Kubernetes object changes.

`owner_of` finds the DWCPCluster or DWCPBackup that an object belongs to. handlers.py wakes that
resource's loop whenever `version_of` the object changes. The version leaves out what the operator
itself writes regularly, so that a loop does not keep waking itself.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from dwcp_operator.kube.api import BACKUP, CLUSTER
from dwcp_operator.kube.objects.backup import BACKUP_LABEL, READER_LABEL, RESTORE_LABEL
from dwcp_operator.kube.objects.disruption import TURNS_ANNOTATION
from dwcp_operator.kube.objects.gateway import GATEWAY_LABEL
from dwcp_operator.kube.objects.names import CLUSTER_LABEL
from dwcp_operator.kube.process.loops import Name
from dwcp_operator.plan.history import HISTORY_FILE

_RESOURCES: Final = (CLUSTER.kind, BACKUP.kind)
_OWNER_LABELS: Final = {
    BACKUP_LABEL: BACKUP.kind,
    CLUSTER_LABEL: CLUSTER.kind,
    GATEWAY_LABEL: CLUSTER.kind,
    READER_LABEL: CLUSTER.kind,
    RESTORE_LABEL: CLUSTER.kind,
}
"""We use labels, because retained claims and gateway Pods have no owner reference to a resource."""


def owner_of(body: Mapping[str, Any]) -> Name | None:
    """The resource that an object's labels name. A resource is its own owner."""
    metadata = body["metadata"]
    if body["kind"] in _RESOURCES:
        return Name(body["kind"], metadata["namespace"], metadata["name"])
    labels = metadata.get("labels", {})
    for label, kind in _OWNER_LABELS.items():
        if label in labels:
            return Name(kind, metadata["namespace"], labels[label])
    return None


def version_of(body: Mapping[str, Any]) -> str:
    """A text that changes whenever the object changes in a way that its loop must see."""
    metadata = body["metadata"]
    if TURNS_ANNOTATION in (metadata.get("annotations") or {}):
        # The operator regularly opens and closes this disruption budget, which also repairs it.
        return str(metadata["uid"])
    files = dict(body.get("binaryData") or {})
    if HISTORY_FILE in files:
        del files[HISTORY_FILE]  # the operator rewrites this file as often as the status
        kept = ("uid", "labels", "annotations", "ownerReferences", "deletionTimestamp")
        return str(hash(repr([files, *map(metadata.get, kept)])))
    if body["kind"] not in _RESOURCES:
        return f"{body['kind']} {metadata['resourceVersion']}"
    # Unlike the resourceVersion, these fields stay the same when we write the status.
    parts = ("uid", "generation", "labels", "annotations", "deletionTimestamp")
    return str(hash(repr([metadata.get(part) for part in parts])))
