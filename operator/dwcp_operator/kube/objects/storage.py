"""The members' PersistentVolumeClaims, and the patches that reclaim and expand them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

from dwcp_operator.kube.objects.names import CLUSTER_ID_LABEL, MANAGER, Object, Subject
from dwcp_operator.resource.cluster import ORIGINAL_ANNOTATION

AccessMode = Literal["ReadWriteOnce", "ReadWriteOncePod"]


def claim(subject: Subject, member: str, access_mode: AccessMode) -> Object:
    """The empty volume of a new member.

    ReadWriteOncePod keeps a second Pod from ever running on it, if the driver supports it.
    """
    storage = subject.cluster.spec.storage
    spec: Object = {
        "accessModes": [access_mode],
        "resources": {"requests": {"storage": storage.size}},
    }
    if storage.storage_class_name is not None:
        spec["storageClassName"] = storage.storage_class_name
    metadata = subject.reclaimed_metadata(subject.claim(member), member)
    metadata["annotations"] = {ORIGINAL_ANNOTATION: subject.uid}  # it has no UID of its own yet
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": metadata,
        "spec": spec,
    }


def is_original(subject: Subject, existing: Mapping[str, Any]) -> bool:
    """False for a claim that was created again, and whose volume may have forgotten votes."""
    metadata = existing["metadata"]
    if stamp := _stamp(existing):
        return stamp in (metadata["uid"], subject.uid)
    # An earlier version of the operator has created it for this resource.
    is_own: bool = metadata.get("labels", {}).get(CLUSTER_ID_LABEL) == subject.uid.replace("-", "")
    return is_own and any(one["manager"] == MANAGER for one in metadata.get("managedFields", ()))


def is_unused(existing: Mapping[str, Any]) -> bool:
    """True for a claim that has not been stamped, because its cluster never had a genesis."""
    return _stamp(existing).replace("-", "") == existing["metadata"]["labels"].get(CLUSTER_ID_LABEL)


def stamp_patch(existing: Mapping[str, Any]) -> Object | None:
    """The merge patch that writes an original claim's UID into its annotation, or None."""
    uid = existing["metadata"]["uid"]
    patch = {"metadata": {"uid": uid, "annotations": {ORIGINAL_ANNOTATION: uid}}}
    return None if _stamp(existing) == uid else patch


def _stamp(existing: Mapping[str, Any]) -> str:
    return str((existing["metadata"].get("annotations") or {}).get(ORIGINAL_ANNOTATION, ""))


def reclaim_patch(subject: Subject, existing: Mapping[str, Any]) -> Object | None:
    """The merge patch that makes a claim or key Secret follow spec.storage.reclaim, or None.

    With Delete the object has our owner reference; with Retain it does not. The patch includes
    the resourceVersion, so it has no effect if the object has changed since it was read.
    """
    metadata = existing["metadata"]
    before = metadata.get("ownerReferences", [])
    after = [r for r in before if r["uid"] != subject.uid]
    if subject.cluster.spec.storage.reclaim == "Delete":
        after.append(subject.owner())
    if before == after or (not before and not after):
        return None
    version = metadata["resourceVersion"]
    return {"metadata": {"resourceVersion": version, "ownerReferences": after or None}}


def growth_patch(subject: Subject, existing: Mapping[str, Any]) -> Object:
    """The merge patch that requests the size in the resource for a claim.

    It includes the resourceVersion, so it has no effect if the claim has changed since it was read.
    """
    return {
        "metadata": {"resourceVersion": existing["metadata"]["resourceVersion"]},
        "spec": {"resources": {"requests": {"storage": subject.cluster.spec.storage.size}}},
    }
