"""A store of named secrets. Each platform has one, and `cluster/keys.py` says what goes into it.

kind        holds                          on Kubernetes        in a data directory
admin       the admin's keys               NAME-ID-admin        admin.key, admin.next.key
site        the site's key                 NAME-ID-site         site.key
client      a client's newest key          NAME-ID-key-CLIENT   client.key, clients/CLIENT.key
published   what a client's Pod mounts     NAME-client-CLIENT   nothing
token       a replica's one-time token     MEMBER-ID-token      tokens/MEMBER
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, Protocol

from dwcp.identity import Ed25519Signer
from dwcp_operator.errors import StoreError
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
MISSING: Final = "is missing: restore it"


@dataclass(frozen=True, slots=True, repr=False)
class Secret:
    """What a store has under a name."""

    name: SecretId
    place: str
    """Where it is, in words for the user."""
    files: Mapping[str, bytes]
    request: str | None = None
    """The value of the annotation that asked for its newest key."""
    problem: str = ""
    """Why the cluster has no such secret, and what to do. Empty if it has."""

    def key(self, file: str = "") -> Ed25519Signer:
        """The key in its usual file, or in this one. Raises StoreError."""
        if self.problem:
            raise StoreError(f"{self.place} with the {self.name.kind}'s key {self.problem}")
        file = file or self.name.file
        with suppress(KeyError, ValueError):
            return Ed25519Signer(bytes.fromhex(self.files[file].decode("ascii")))
        raise StoreError(f"{self.place} holds no key, or an invalid one: restore {file}")

    def valid_key(self) -> Ed25519Signer | None:
        """The key, or None if it is missing or damaged."""
        with suppress(StoreError):
            return self.key()
        return None


class SecretStore(Protocol):
    """One cluster's secrets. It never returns, changes or deletes those of another owner."""

    def secret(self, name: SecretId) -> Secret:
        """The secret as it was last read or written."""

    async def put_secret(
        self, name: SecretId, files: Mapping[str, bytes], request: str | None = None
    ) -> None:
        """Make these the secret's only files, durably. Raises ActionError, OSError.

        A crash leaves each file old or new. Other files are removed, and the request is stored,
        only once all of `files` are. So a crash loses no key, and at worst repeats a rotation.
        """

    async def delete_secret(self, name: SecretId) -> None:
        """Delete the secret, if it exists."""


def new_key() -> bytes:
    """The content of a key file with a random key: hex digits and a newline."""
    return Ed25519Signer.generate().seed.hex().encode() + b"\n"
