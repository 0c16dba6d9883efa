"""The names in a cluster's store of secrets (secret_store.py).

Each platform maps them to its own places:

    kind        holds                          on Kubernetes        in a data directory
    admin       the admin's keys               NAME-ID-admin        admin.key, admin.next.key
    site        the site's key                 NAME-ID-site         site.key
    client      a client's newest key          NAME-ID-key-CLIENT   client.key, clients/CLIENT.key
    published   what a client's Pod mounts     NAME-client-CLIENT   nothing
    token       a replica's one-time token     MEMBER-ID-token      tokens/MEMBER
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from dwcp_operator.resource.access import rotation_annotation
from dwcp_operator.resource.cluster import ROTATE_ADMIN_KEY_ANNOTATION


class SecretId(NamedTuple):
    """Names one of a cluster's secrets. `owner` is the name of its client or member."""

    kind: Literal["admin", "site", "client", "published", "token"]
    owner: str = ""

    @property
    def file(self) -> str:
        """The file that has its key or token."""
        return {"published": "client.key", "token": "token"}.get(self.kind, f"{self.kind}.key")

    @property
    def annotation(self) -> str:
        """The annotation that asks for a new key. Only the admin and the clients use one."""
        return ROTATE_ADMIN_KEY_ANNOTATION if self == ADMIN else rotation_annotation(self.owner)


ADMIN: Final = SecretId("admin")
SITE: Final = SecretId("site")
NEXT_ADMIN_FILE: Final = "admin.next.key"
