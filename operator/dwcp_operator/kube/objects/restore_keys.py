"""The TLS keys with which the server of a backup and the new members recognize each other.

Each side gets its own key, and trusts only the other side's self-signed certificate. Pods that
serve volumes to the server use the members' side, so that only the server can read them.
"""

from __future__ import annotations

from typing import Final

from dwcp_operator.kube.objects import secrets
from dwcp_operator.kube.objects.names import Object, Subject

SERVER: Final = "server"
MEMBER: Final = "member"
DIRECTORY: Final = "/run/dwcp-restore"


def volume(subject: Subject, side: str) -> Object:
    """One side's key and certificate, with the other side's certificate as its authority."""
    files = {
        secrets.PRIVATE_KEY: f"{side}.key",
        secrets.CERTIFICATE: f"{side}.crt",
        secrets.AUTHORITY: f"{MEMBER if side == SERVER else SERVER}.crt",
    }
    items = [{"key": key, "path": path} for path, key in files.items()]
    source = {"secretName": subject.restore_secret, "items": items, "defaultMode": 0o440}
    return {"name": "restore-tls", "secret": source}
