"""Extracts keys and certificates from the Secrets that were read."""

from __future__ import annotations

from dwcp.identity import Ed25519Signer
from dwcp_operator.cluster_state import AdminKeys, ClientKey
from dwcp_operator.errors import StoreError
from dwcp_operator.kube.api import SECRET
from dwcp_operator.kube.objects import secrets
from dwcp_operator.kube.objects.names import CLUSTER_ID_LABEL, CLUSTER_LABEL, Object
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
    return _required(snapshot, snapshot.subject.admin_secret, "admin")


def site_of(secret: Object) -> Ed25519Signer:
    """The site's key in its Secret. Raises StoreError."""
    return _key(secrets.data_of(secret).get(secrets.SITE_KEY), secret["metadata"]["name"])


def site_key(snapshot: Snapshot) -> Ed25519Signer:
    """The site's key. Raises StoreError."""
    return site_of(_required(snapshot, snapshot.subject.site_secret, "site"))


def _required(snapshot: Snapshot, name: str, owner: str) -> Object:
    secret = snapshot.find(SECRET, name)
    if secret is None:
        problem = "is missing: restore it"
        if (SECRET.kind, name) in snapshot.taken:
            subject = snapshot.subject
            labels = f"{CLUSTER_LABEL}={subject.name} {CLUSTER_ID_LABEL}={subject.cluster_id}"
            problem = f"is not marked as this cluster's: give it the labels {labels}, and no owner"
        raise StoreError(f"the Secret {name} with the {owner}'s key {problem}")
    return secret


def client_keys(snapshot: Snapshot) -> dict[str, ClientKey]:
    """The keys of the resource's clients, except for those that are missing or damaged."""
    initial = snapshot.find(SECRET, snapshot.subject.client_keys_secret)
    keys = {
        name: own_key(snapshot, name) or _client_key(initial, f"{name}.key", name)
        for name in snapshot.subject.cluster.spec.clients
    }
    return {name: key for name, key in keys.items() if key is not None}


def own_key(snapshot: Snapshot, client: str) -> ClientKey | None:
    """The key of a client that was added or rotated after the genesis."""
    secret = snapshot.find(SECRET, snapshot.subject.client_key_secret(client))
    return _client_key(secret, secrets.CLIENT_KEY, client)


def has_initial_keys(snapshot: Snapshot) -> bool:
    """Whether the Secret with the first clients' keys exists, and holds nothing but valid keys."""
    secret = snapshot.find(SECRET, snapshot.subject.client_keys_secret)
    files = () if secret is None else secrets.data_of(secret)
    return bool(files) and all(_client_key(secret, file, "") for file in files)


def mounted_keys(snapshot: Snapshot) -> dict[str, ClientKey]:
    """The copies of the keys in the Secrets that clients mount."""
    subject = snapshot.subject
    held = {
        c: snapshot.find(SECRET, subject.client_secret(c)) for c in subject.cluster.spec.clients
    }
    keys = {name: _client_key(secret, secrets.CLIENT_KEY, name) for name, secret in held.items()}
    return {name: key for name, key in keys.items() if key is not None}


def _client_key(secret: Object | None, file: str, client: str) -> ClientKey | None:
    """The annotations that asked for a key are on the Secret that holds it."""
    if secret is None:
        return None
    try:
        signer = _key(secrets.data_of(secret).get(file), secret["metadata"]["name"])
    except StoreError:
        return None
    return ClientKey(signer, rotations(secret["metadata"].get("annotations") or {}, client))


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
            f"it must have {', '.join(keys)}"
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
