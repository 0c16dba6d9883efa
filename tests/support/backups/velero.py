"""Backs up and restores a cluster's objects and volumes the way Velero does."""

from __future__ import annotations

import json
from copy import deepcopy
from typing import Any

from support.kube.product import Cluster
from support.sandbox.cluster import Sandbox
from support.sandbox.components import storage
from support.sandbox.shell import run

Object = dict[str, Any]
KINDS = "pvc,serviceaccounts,secrets,configmaps,pods,services,networkpolicies,pdb"
"""In the order in which Velero restores them."""


def stripped(original: Object) -> Object:
    """A copy of an object without its UID, owners and status."""
    body = deepcopy({key: value for key, value in original.items() if key != "status"})
    kept = ("name", "namespace", "labels", "annotations")
    body["metadata"] = {key: value for key, value in body["metadata"].items() if key in kept}
    return body


def restored(original: Object, namespace: str) -> Object:
    """The object as Velero creates it."""
    body = stripped(original)
    body["metadata"]["namespace"] = namespace
    body["metadata"].setdefault("labels", {})["velero.io/restore-name"] = "test"
    return body


def back_up(cluster: Cluster) -> list[Object]:
    """The cluster's objects, and its resource last."""
    selector = f"--selector=dwcp.dev/cluster={cluster.name}"
    return [*cluster.sandbox.get(KINDS, cluster.where, selector)["items"], cluster.raw()]


def restore(sandbox: Sandbox, objects: list[Object], namespace: str) -> None:
    """Create the objects. Each claim gets another volume, with a copy of the old one's files."""
    free = [pv for pv in sandbox.get("pv")["items"] if pv["status"]["phase"] == "Available"]
    items = [restored(one, namespace) for one in objects]
    for body in items:
        spec = body.get("spec", {})
        spec.pop("nodeName", None)
        if body["kind"] == "Service" and spec["clusterIP"] != "None":
            del spec["clusterIP"], spec["clusterIPs"]
        if body["kind"] == "PersistentVolumeClaim":
            target = next(pv for pv in free if pv["spec"]["accessModes"] == spec["accessModes"])
            free.remove(target)
            node, number = storage.parse_volume_name(sandbox.layout, spec["volumeName"])
            run(["cp", "--archive", f"{node.volume(number)}/.", target["spec"]["local"]["path"]])
            spec["volumeName"] = target["metadata"]["name"]
            annotations = body["metadata"]["annotations"].items()
            body["metadata"]["annotations"] = {k: v for k, v in annotations if "pv.kube" not in k}
    listing = {"apiVersion": "v1", "kind": "List", "items": items}
    sandbox.kubectl("create", "--filename=-", stdin=json.dumps(listing))
