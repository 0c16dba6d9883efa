"""Which resource an object belongs to, and which of its changes need a reconcile round."""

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
"""Owner references would not do: retained claims and gateways' Pods have none to the resource."""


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
    """A text that changes when the object changes. A status that we write does not count."""
    metadata = body["metadata"]
    if TURNS_ANNOTATION in (metadata.get("annotations") or {}):
        return str(metadata["uid"])  # we change it in every turn, which also repairs it
    if HISTORY_FILE in (files := dict(body.get("binaryData") or {})):
        del files[HISTORY_FILE]  # it changes as often as the status
        kept = ("uid", "labels", "annotations", "ownerReferences", "deletionTimestamp")
        return str(hash(repr([files, *map(metadata.get, kept)])))
    if body["kind"] not in _RESOURCES:
        return f"{body['kind']} {metadata['resourceVersion']}"
    parts = ("uid", "generation", "labels", "annotations", "deletionTimestamp")
    return str(hash(repr([metadata.get(part) for part in parts])))
