"""A store of named secrets. Each platform has one, and `cluster/keys.py` fills it."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Protocol

from dwcp.identity import Ed25519Signer
from dwcp_operator.errors import StoreError
from dwcp_operator.resource.secret_ids import SecretId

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
