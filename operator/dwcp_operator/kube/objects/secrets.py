"""The Secrets with keys, one-time tokens, and the clients' files."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from typing import Any

from dwcp_operator.kube.objects.names import Object, Subject, manifest
from dwcp_operator.resource.access import rotations
from dwcp_operator.resource.cluster import ROTATE_ADMIN_KEY_ANNOTATION

ADMIN_KEY = "admin.key"
SITE_KEY = "site.key"
NEXT_ADMIN_KEY = "admin.next.key"
TOKEN = "token"  # noqa: S105 - the name of a key
CLIENT_KEY = "client.key"
GENESIS = "genesis.msgpack"
EPOCHS = "epochs.msgpack"
AUTHORITY = "ca.crt"
CERTIFICATE = "tls.crt"
PRIVATE_KEY = "tls.key"
REGISTRIES = ".dockerconfigjson"


def _secret(
    metadata: Object, data: Mapping[str, bytes], *, immutable: bool, kind: str = "Opaque"
) -> Object:
    encoded = {name: base64.b64encode(value).decode() for name, value in data.items()}
    return manifest("v1", "Secret", metadata, type=kind, immutable=immutable, data=encoded)


def data_of(resource: Mapping[str, Any]) -> dict[str, bytes]:
    """The decoded data of a Secret, or the binary data of a ConfigMap."""
    encoded = resource.get("data" if resource["kind"] == "Secret" else "binaryData") or {}
    return {name: base64.b64decode(value) for name, value in encoded.items()}


def key_text(seed: bytes) -> bytes:
    """A private key in the format of key files: hex digits and a newline."""
    return seed.hex().encode() + b"\n"


def admin(subject: Subject, seed: bytes) -> Object:
    """The admin key. Kept with the volumes, because a cluster needs it to adopt them.

    The Secret is mutable, so that a rotation can replace the key in one step.
    """
    metadata = subject.reclaimed_metadata(subject.admin_secret)
    return _secret(metadata, {ADMIN_KEY: key_text(seed)}, immutable=False)


def site(subject: Subject, seed: bytes) -> Object:
    """The site's key. Kept with the volumes."""
    metadata = subject.reclaimed_metadata(subject.site_secret)
    return _secret(metadata, {SITE_KEY: key_text(seed)}, immutable=True)


def next_admin_patch(secret: Object, seed: bytes, requested: str) -> Object:
    """A merge patch that adds the next admin key. It fails if the Secret has changed."""
    metadata = {
        "resourceVersion": secret["metadata"]["resourceVersion"],
        "annotations": {ROTATE_ADMIN_KEY_ANNOTATION: requested},
    }
    encoded = base64.b64encode(key_text(seed)).decode()
    return {"metadata": metadata, "data": {NEXT_ADMIN_KEY: encoded}}


def promotion_patch(secret: Object) -> Object:
    """A merge patch that replaces the admin key with the next. It fails if the Secret changed."""
    data = {ADMIN_KEY: secret["data"][NEXT_ADMIN_KEY], NEXT_ADMIN_KEY: None}
    return {"metadata": {"resourceVersion": secret["metadata"]["resourceVersion"]}, "data": data}


def client_keys(subject: Subject, seeds: Mapping[str, bytes]) -> Object:
    """The clients' keys by name. Kept with the volumes, whose data is unusable without them."""
    metadata = _asked_for(subject, subject.client_keys_secret, *seeds)
    data = {f"{name}.key": key_text(seed) for name, seed in seeds.items()}
    return _secret(metadata, data, immutable=True)


def client_key(subject: Subject, client: str, seed: bytes) -> Object:
    """The key of a later client, or a rotated key. Kept like the other clients' keys."""
    metadata = _asked_for(subject, subject.client_key_secret(client), client)
    return _secret(metadata, {CLIENT_KEY: key_text(seed)}, immutable=True)


def _asked_for(subject: Subject, name: str, *clients: str) -> Object:
    """Metadata of a Secret with keys. It records the resource's current rotation annotations."""
    asked = rotations(subject.cluster.metadata.annotations, *clients)
    metadata = subject.reclaimed_metadata(name)
    return {**metadata, "annotations": asked} if asked else metadata


def token(subject: Subject, member: str, value: str) -> Object:
    """A member's one-time token. It proves that a key belongs to the Pod with this Secret."""
    metadata = subject.metadata(subject.token_secret(member), member)
    return _secret(metadata, {TOKEN: value.encode()}, immutable=True)


def client(
    subject: Subject,
    name: str,
    files: Mapping[str, bytes],
    rotation_annotations: Mapping[str, str] | None = None,
) -> Object:
    """The Secret that a client mounts and passes to `--data`, with its key and the genesis.

    Later epochs and an authority may be added to it. `rotation_annotations` are the annotations
    that asked for the key: they show when the key was rotated.
    """
    metadata = subject.metadata(subject.client_secret(name))
    if rotation_annotations:
        metadata["annotations"] = {**rotation_annotations}
    return _secret(metadata, files, immutable=False)


def authority(subject: Subject, name: str, data: Mapping[str, bytes]) -> Object:
    """The key and certificates of the operator's own authority. Kept with the volumes."""
    return _secret(subject.reclaimed_metadata(name), data, immutable=False)


def restore(subject: Subject, data: Mapping[str, bytes]) -> Object:
    """The TLS keys for the download of a backup by new members."""
    return _secret(subject.metadata(subject.restore_secret), data, immutable=False)


def certificate(subject: Subject, name: str, data: Mapping[str, bytes]) -> Object:
    """A certificate with its key and authority, in cert-manager's layout."""
    return _secret(subject.metadata(name), data, immutable=False, kind="kubernetes.io/tls")


def pull(subject: Subject, registries: Mapping[str, Any]) -> Object:
    """The pull secret of a cluster's Pods, with these credentials by registry."""
    data = {REGISTRIES: json.dumps({"auths": registries}, sort_keys=True).encode()}
    metadata = subject.metadata(subject.pull_secret)
    return _secret(metadata, data, immutable=False, kind="kubernetes.io/dockerconfigjson")


def client_patch(
    secret: Mapping[str, Any],
    wanted: Mapping[str, bytes],
    rotation_annotations: Mapping[str, str] | None = None,
) -> Object | None:
    """A merge patch with the missing or changed data, or None if there is none."""
    held = secret.get("data") or {}
    encoded = {name: base64.b64encode(value).decode() for name, value in wanted.items()}
    changed = {name: value for name, value in encoded.items() if held.get(name) != value}
    asked, recorded = rotation_annotations or {}, secret["metadata"].get("annotations") or {}
    if not changed and asked.items() <= recorded.items():
        return None
    metadata: Object = {"resourceVersion": secret["metadata"]["resourceVersion"]}
    if asked:
        metadata["annotations"] = {**asked}
    return {"metadata": metadata, "data": changed}
