"""Mounts the TLS keys that protect a backup while a new cluster's members download it.

There are two sides: the server, which is the Pod that offers the backup, and the members. Each side
gets its own key, and trusts only the other side's self-signed certificate.

In a recovery, the server in turn downloads from Pods that read the old volumes. Those Pods get the
members' key, so they accept only the server.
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
