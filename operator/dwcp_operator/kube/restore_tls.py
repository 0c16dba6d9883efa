"""Creates the keys for a restore (objects/restore_keys.py), and verifies the backup's server."""

from __future__ import annotations

import ssl

from dwcp_operator.errors import StoreError
from dwcp_operator.kube.objects import secrets
from dwcp_operator.kube.objects.names import Object, Subject
from dwcp_operator.kube.objects.restore_keys import MEMBER, SERVER
from dwcp_runtime.certificates import pinning_context
from dwcp_runtime.self_signed import make_certificate_pem, make_key_pem


def new_secret(subject: Subject) -> Object:
    """A Secret with new keys for both sides."""
    data = {}
    for side in (SERVER, MEMBER):
        key = data[f"{side}.key"] = make_key_pem()
        data[f"{side}.crt"] = make_certificate_pem(key, side)
    return secrets.restore(subject, data)


def server_trust(held: Object) -> ssl.SSLContext:
    """A TLS context that accepts only the server of this Secret. Raises StoreError."""
    try:
        return pinning_context(secrets.data_of(held)[f"{SERVER}.crt"])
    except (KeyError, ssl.SSLError):
        name = held["metadata"]["name"]
        raise StoreError(f"the Secret {name} is damaged: delete it to get a new one") from None
