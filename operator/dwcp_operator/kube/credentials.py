"""Extracts keys and certificates from the Secrets that were read."""

from __future__ import annotations

from dwcp.identity import Ed25519Signer
from dwcp_operator.cluster_state import AdminKeys, ClientKey
from dwcp_operator.errors import StoreError
from dwcp_operator.kube.api import SECRET
from dwcp_operator.kube.objects import secrets
from dwcp_operator.kube.objects.names import Object
from dwcp_operator.kube.snapshot import Snapshot
from dwcp_operator.resource.access import rotations
from dwcp_operator.resource.cluster import ROTATE_ADMIN_KEY_ANNOTATION
from dwcp_runtime.expiry import Validity, validity_of


def admin_of(secret: Object) -> AdminKeys:
    """The admin's keys in their Secret. Raises StoreError."""
    data, metadata = secrets.data_of(secret), secret["metadata"]
    following = data.get(secrets.NEXT_ADMIN_KEY)
    return AdminKeys(
        key=_key(data.get(secrets.ADMIN_KEY), metadata["name"]),
        successor=None if following is None else _key(following, metadata["name"]),
        requested=(metadata.get("annotations") or {}).get(ROTATE_ADMIN_KEY_ANNOTATION, ""),
    )


def admin_secret(snapshot: Snapshot) -> Object:
    """The Secret with the admin's keys. Raises StoreError."""
    name = snapshot.subject.admin_secret
    secret = snapshot.find(SECRET, name)
    if secret is None:
        raise StoreError(f"the Secret {name} with the admin's key is missing: restore it")
    return secret


def client_keys(snapshot: Snapshot) -> dict[str, ClientKey]:
    """The keys of the resource's clients, if they exist yet. Raises StoreError.

    The annotations that asked for a key are on the Secret that holds it.
    """
    subject = snapshot.subject
    initial_keys = snapshot.find(SECRET, subject.client_keys_secret)
    if initial_keys is None:
        raise StoreError(
            f"the Secret {subject.client_keys_secret} with the clients' keys is missing: restore it"
        )
    first = secrets.data_of(initial_keys)
    keys: dict[str, ClientKey] = {}
    for name in subject.cluster.spec.clients:
        own = snapshot.find(SECRET, subject.client_key_secret(name))
        if own is None and f"{name}.key" not in first:
            continue
        holder = initial_keys if own is None else own
        text = first[f"{name}.key"] if own is None else secrets.data_of(own).get(secrets.CLIENT_KEY)
        asked = rotations(holder["metadata"].get("annotations") or {}, name)
        keys[name] = ClientKey(_key(text, holder["metadata"]["name"]), asked)
    return keys


def given_secret(
    snapshot: Snapshot, name: str, field: str, keys: tuple[str, ...]
) -> dict[str, bytes]:
    """The data of a Secret that the user provides. Raises StoreError when it lacks something."""
    secret = snapshot.given.get(name)
    if secret is None:
        raise StoreError(f"the Secret {name}, which {field} names, is missing: create it")
    data = secrets.data_of(secret)
    lacking = [key for key in keys if not data.get(key)]
    if lacking:
        raise StoreError(
            f"the Secret {name}, which {field} names, has no {' and no '.join(lacking)}: "
            "it must have the keys that cert-manager writes"
        )
    return data


def certificates(snapshot: Snapshot, now_s: float) -> dict[tuple[str, str], Validity]:
    """The certificates in the user's Secrets and in ours, by the name of their Secret and file."""
    subject, held = snapshot.subject, dict(snapshot.given)
    for name in map(subject.gateway_secret, ("ca", "tls", "client")):
        if (own := snapshot.find(SECRET, name)) is not None:
            held[name] = own
    validities = {
        (name, file): validity_of(pem, now_s, is_authority=file == secrets.AUTHORITY)
        for name, secret in sorted(held.items())
        for file, pem in sorted(secrets.data_of(secret).items())
        if file in (secrets.CERTIFICATE, secrets.AUTHORITY)
    }
    return {place: validity for place, validity in validities.items() if validity is not None}


def _key(text: bytes | None, where: str) -> Ed25519Signer:
    try:
        return Ed25519Signer(bytes.fromhex((text or b"").decode("ascii").strip()))
    except ValueError:
        raise StoreError(
            f"the Secret {where} holds no key, or an invalid one: restore it"
        ) from None
