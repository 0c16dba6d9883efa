"""Finds Secrets that are missing or damaged, and reports those that cannot be repaired.

The operator may not watch Secrets, so it asks for each by name. The Secrets that clients mount are
repaired when they are published (platform.py), and the gateways' certificates when they are renewed
(gateways.py). cluster/keys.py restores the keys of clients.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from dwcp_gateway.auth.user_file import BadUsersError, read_users
from dwcp_operator.cluster.keys import admin_keys
from dwcp_operator.errors import StoreError
from dwcp_operator.kube import credentials
from dwcp_operator.kube.api import CERTIFICATE, POD, SECRET, KubeApi
from dwcp_operator.kube.causes import age_s
from dwcp_operator.kube.objects import secrets
from dwcp_operator.kube.objects.gateway import clients
from dwcp_operator.kube.objects.names import Object
from dwcp_operator.kube.objects.pod import mounts_token
from dwcp_operator.kube.snapshot import KubeSnapshot
from dwcp_operator.resource.secret_ids import ADMIN, SITE
from dwcp_operator.status.concerns import Concern
from dwcp_operator.status.events import EventReason

ISSUING_S_MAX: Final = 45
"""The time for cert-manager to write the Secret of a new Certificate."""
TLS_KEYS: Final = (secrets.CERTIFICATE, secrets.PRIVATE_KEY, secrets.AUTHORITY)


async def have_changed(api: KubeApi, snapshot: KubeSnapshot) -> bool:
    """Whether a Secret of the snapshot was changed or deleted since. Raises ApiError."""
    ours = {name: one for (kind, name), one in snapshot.objects.items() if kind == SECRET.kind}
    known = {**ours, **snapshot.given}
    now = await asyncio.gather(*(api.get(SECRET, snapshot.subject.namespace, n) for n in known))
    return [_version(one) for one in now] != [_version(one) for one in known.values()]


def _version(secret: Object | None) -> str | None:
    return None if secret is None else str(secret["metadata"]["resourceVersion"])


def concerns(snapshot: KubeSnapshot, *, begun: bool) -> Iterator[Concern]:
    """The Secrets that only the user can bring back. `begun`: the keys were in use."""
    for message in (*(_admin_problem(snapshot) if begun else ()), *_given_problems(snapshot)):
        yield Concern(EventReason.SECRET_MISSING, "Secret missing", message)


def _admin_problem(snapshot: KubeSnapshot) -> Iterator[str]:
    try:
        if snapshot.subject.has_other_sites:
            credentials.secret_in(snapshot, SITE).key()
        else:
            admin_keys(credentials.secret_in(snapshot, ADMIN))
    except StoreError as error:
        yield (
            f"{error}. Until then, members, clients and settings cannot change, and no backup is "
            "taken. If you have no copy, see docs/how-to/kubernetes.md#if-a-secret-is-lost"
        )


def _given_problems(snapshot: KubeSnapshot) -> Iterator[str]:
    subject = snapshot.subject
    gateway = snapshot.subject.cluster.spec.gateway
    problem = members_tls_problem(snapshot)
    if problem and not is_being_issued(snapshot, subject.name):
        yield f"{problem}. Until then, no member can start"
    if gateway is None:
        return
    until = "Until then, no gateway can start"
    problem = _tls_problem(snapshot, gateway.tls.secret_name, "spec.gateway.tls")
    if problem and not is_being_issued(snapshot, subject.gateway_name):
        yield f"{problem}. {until}"
    if gateway.users is not None:
        name = gateway.users.secret_name
        field = "spec.gateway.users"
        try:
            text = credentials.given_secret(snapshot, name, field, ("users",))["users"]
            read_users(text.decode(errors="replace"), clients(subject, gateway))
        except StoreError as error:
            yield f"{error}. {until}"
        except BadUsersError as error:
            yield f"the Secret {name}, which {field} names, is damaged: {error}. {until}"


def is_being_issued(snapshot: KubeSnapshot, certificate: str) -> bool:
    """True while cert-manager may still be working on the Certificate with this name."""
    asked = snapshot.find(CERTIFICATE, certificate)
    spec = snapshot.subject.cluster.spec
    is_members = certificate == snapshot.subject.name
    tls = spec.tls if is_members or spec.gateway is None else spec.gateway.tls
    if tls is None or tls.issuer is None:
        return False
    if asked is None:  # it is created in the round that first sees this spec
        return snapshot.status is None or snapshot.status.observed_generation < snapshot.generation
    return age_s(asked) < ISSUING_S_MAX


def members_tls_problem(snapshot: KubeSnapshot) -> str | None:
    """Why a member could not start with the Secret that spec.tls names."""
    return _tls_problem(snapshot, snapshot.subject.tls_secret, "spec.tls")


def _tls_problem(snapshot: KubeSnapshot, name: str | None, field: str) -> str | None:
    if name is None:
        return None
    try:
        data = credentials.given_secret(snapshot, name, field, TLS_KEYS)
        x509.load_pem_x509_certificates(data[secrets.AUTHORITY])
        certificate = x509.load_pem_x509_certificates(data[secrets.CERTIFICATE])[0]
        pem = data[secrets.PRIVATE_KEY]
        key = load_pem_private_key(pem, None, unsafe_skip_rsa_key_validation=True)  # never used
        if key.public_key() == certificate.public_key():
            return None
    except StoreError as error:
        return str(error)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        pass
    return (
        f"the Secret {name}, which {field} names, is damaged: tls.crt, tls.key and ca.crt must be "
        "a certificate, its key and its authority, in PEM"
    )


def lost_tokens(snapshot: KubeSnapshot) -> Iterator[tuple[str, Object]]:
    """The members and Pods that mount a token which is missing or empty."""
    for member in snapshot.subject.everyone:
        pod = snapshot.find(POD, member)
        token = snapshot.find(SECRET, snapshot.subject.token_secret(member))
        is_there = token is not None and secrets.data_of(token).get(secrets.TOKEN, b"").strip()
        is_mounted = pod and mounts_token(pod) and "deletionTimestamp" not in pod["metadata"]
        if pod is not None and is_mounted and not is_there:
            yield member, pod
