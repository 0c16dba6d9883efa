"""Builds and decodes a cluster's Kubernetes Secrets. `subject` is the cluster.

Most Secrets are deleted with the DWCPCluster. Signing keys are kept as long as the members' volumes
instead, because the volumes are of no use without them.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from typing import Any

from dwcp_operator.kube.objects.names import Object, Subject, manifest
from dwcp_operator.resource.secret_ids import SecretId

TOKEN = "token"  # noqa: S105 - the name of a key
CLIENT_KEY = "client.key"
GENESIS = "genesis.msgpack"
EPOCHS = "epochs.msgpack"
AUTHORITY = "ca.crt"
CERTIFICATE = "tls.crt"
PRIVATE_KEY = "tls.key"
REGISTRIES = ".dockerconfigjson"


def _secret(
    metadata: Object, data: Mapping[str, bytes], *, immutable: bool = False, kind: str = "Opaque"
) -> Object:
    return manifest("v1", "Secret", metadata, type=kind, immutable=immutable, data=encoded(data))


def encoded(files: Mapping[str, bytes]) -> dict[str, str]:
    """The files as the data of a Secret, or as the binary data of a ConfigMap."""
    return {name: base64.b64encode(data).decode() for name, data in files.items()}


def data_of(resource: Mapping[str, Any]) -> dict[str, bytes]:
    """The decoded data of a Secret, or the binary data of a ConfigMap."""
    data = resource.get("data" if resource["kind"] == "Secret" else "binaryData") or {}
    return {name: base64.b64decode(value) for name, value in data.items()}


def named(
    subject: Subject, name: SecretId, files: Mapping[str, bytes], request: str | None = None
) -> Object:
    """The Secret for a signing key, a member's one-time token, or a client's published files.

    `request` is the annotation value with which the user asked for this key. Keys that can be
    rotated are in mutable Secrets, so that a single write replaces them.
    """
    if name.kind in ("token", "published"):
        member = name.owner if name.kind == "token" else None
        metadata = subject.metadata(subject.secret(name), member)
    else:
        metadata = subject.reclaimed_metadata(subject.secret(name))
    if request is not None:
        metadata["annotations"] = {name.annotation: request}
    return _secret(metadata, files, immutable=name.kind in ("site", "token"))


def replacing_patch(
    held: Object, name: SecretId, files: Mapping[str, bytes], request: str | None
) -> Object:
    """A merge patch that leaves only these files. It fails if the Secret has changed."""
    version = held["metadata"]["resourceVersion"]
    metadata = {"resourceVersion": version, "annotations": {name.annotation: request}}
    removals = dict.fromkeys(held.get("data") or ())  # in a merge patch, None deletes a key
    return {"metadata": metadata, "data": removals | encoded(files)}


def authority(subject: Subject, name: str, data: Mapping[str, bytes]) -> Object:
    """The key and certificates of the operator's own authority. Kept with the volumes."""
    return _secret(subject.reclaimed_metadata(name), data)


def restore(subject: Subject, data: Mapping[str, bytes]) -> Object:
    """The TLS keys for the download of a backup by new members."""
    return _secret(subject.metadata(subject.restore_secret), data)


def certificate(subject: Subject, name: str, data: Mapping[str, bytes]) -> Object:
    """A certificate with its key and authority, in cert-manager's layout."""
    return _secret(subject.metadata(name), data, kind="kubernetes.io/tls")


def pull(subject: Subject, registries: Mapping[str, Any]) -> Object:
    """The pull secret of a cluster's Pods, with these credentials by registry."""
    data = {REGISTRIES: json.dumps({"auths": registries}, sort_keys=True).encode()}
    metadata = subject.metadata(subject.pull_secret)
    return _secret(metadata, data, kind="kubernetes.io/dockerconfigjson")
