"""Mounts the TLS keys that protect a backup while a new cluster's members download it.

The download has two sides. One side is the *server*, the Pod that offers the backup. The other side
is the members. Each side gets its own key, and trusts only the other side's self-signed
certificate.

When a cluster is recovered from old volumes, the server first downloads the data from *reader*
Pods, which mount those volumes. Readers get the same TLS files as members. So they too trust only
the server's certificate.
"""

from __future__ import annotations

from typing import Final

from dwcp_operator.kube.objects import secrets
from dwcp_operator.kube.objects.names import Object, Subject

SERVER: Final = "server"
MEMBER: Final = "member"
DIRECTORY: Final = "/run/dwcp-restore"


def volume(subject: Subject, side: str) -> Object:
    """The volume with the TLS files of one side.

    It holds that side's key and certificate. `ca.crt` is the other side's certificate.
    """
    files = {
        secrets.PRIVATE_KEY: f"{side}.key",
        secrets.CERTIFICATE: f"{side}.crt",
        secrets.AUTHORITY: f"{MEMBER if side == SERVER else SERVER}.crt",
    }
    items = [{"key": key, "path": path} for path, key in files.items()]
    source = {"secretName": subject.restore_secret, "items": items, "defaultMode": 0o440}
    return {"name": "restore-tls", "secret": source}
