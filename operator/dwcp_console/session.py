"""Who is signed in, and what they may do: the page hides what would be refused."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from dwcp.wire.operations import Grant
from dwcp_gateway.auth.accounts import Permission
from dwcp_gateway.backend import Backend


class Right(Struct, frozen=True, rename="camel"):
    """A user's permissions for the keys in [key, range_end)."""

    key: bytes
    range_end: bytes
    read: bool
    write: bool


class Session(Struct, frozen=True, rename="camel"):
    """Who is signed in, and as which client of which cluster. `rights` is None for all rights.

    `signs_in`: users must sign in. Otherwise anyone who can reach the gateway acts as its client.
    """

    cluster: str
    user: str
    client: str
    signs_in: bool
    admin: bool
    rights: tuple[Right, ...] | None


async def session_of(backend: Backend) -> Session:
    """The session of a user. Raises errors.DWCPError."""
    record, key = backend.client.record, backend.client.public_key
    client = next((one.name for one in record.clients if one.key == key), "")
    access = await backend.client.access(key, timeout_ms=backend.timeout_ms)
    rights = None if access is None else rights_of(access.grants)
    admin = access is None or access.admin
    user = backend.rights.user()
    name = None if backend.rights.client_name else user  # else the page shows the client
    if name is not None and backend.accounts is not None:
        accounts = backend.accounts.current()
        if not accounts.is_root(name):
            roles = accounts.user(name).roles
            rights = rights_of(one for role in roles for one in accounts.role(role))
            admin = False
    # Each site has its own namespace.
    cluster = record.cluster if record.has_sites else f"{record.namespace}/{record.cluster}"
    return Session(cluster, name or "", client, user is not None, admin, rights)


def rights_of(grants: Iterable[Grant | Permission]) -> tuple[Right, ...]:
    """A client's grants or a role's permissions, in one form."""
    return tuple(Right(one.key, one.range_end, one.read, one.write) for one in grants)
