"""Chooses the backend for a caller. Each backend uses another client of the cluster.

The replicas know clients by their keys, and check what each may do. The gateway only decides which
client a caller acts as. Without a file of users, all callers act as the gateway's own client.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from msgspec import Struct

from dwcp import errors
from dwcp.client import Client
from dwcp.directory import CLIENT_KEY_FILE
from dwcp.gateway.account_store import open_accounts
from dwcp.gateway.accounts import refuse
from dwcp.gateway.backend import Backend
from dwcp.gateway.logins import Logins
from dwcp.identity import Ed25519Signer
from dwcp.wire.signing import ZERO_HASH, Scope, digest

_log = logging.getLogger(__name__)
CLIENTS: Final = "clients"
"""The folder of a data directory with the keys of further clients, NAME.key."""
_FOR_ROOT: Final = frozenset(
    (
        "Auth.AuthEnable",
        "Auth.AuthDisable",
        "Auth.UserAdd",
        "Auth.UserList",
        "Auth.UserDelete",
        "Auth.UserChangePassword",
        "Auth.UserGrantRole",
        "Auth.UserRevokeRole",
        "Auth.RoleAdd",
        "Auth.RoleList",
        "Auth.RoleDelete",
        "Auth.RoleGrantPermission",
        "Auth.RoleRevokePermission",
        "Maintenance.Defragment",
        "Maintenance.Snapshot",
        "Maintenance.Hash",
        "Maintenance.HashKV",
        "Maintenance.MoveLeader",
        "Maintenance.Status",
        "Auth.AuthStatus",
        "Cluster.MemberAdd",
        "Cluster.MemberRemove",
        "Cluster.MemberUpdate",
        "Cluster.MemberPromote",
    )
)
"""Methods that only an administrator may call, as in etcd."""


class Caller(Struct, frozen=True):
    """A caller's credentials: its token and its certificate's common name. Empty if missing."""

    token: str = ""
    common_name: str = ""


def common_name_of(transport: asyncio.BaseTransport | None) -> str:
    """The common name of the caller's certificate, or "" if it has none."""
    shown = None if transport is None else transport.get_extra_info("peercert")
    fields = (field for part in (shown or {}).get("subject", ()) for field in part)
    return next((value for key, value in fields if key == "commonName"), "")


class Backends:
    """The backends of a gateway.

    `own` uses the gateway's client. `others` use further clients, by their names.
    """

    def __init__(self, own: Backend, others: Mapping[str, Backend] | None = None) -> None:
        self.own = own
        self._others = others or {}

    async def choose(self, method: str, caller: Caller) -> Backend:
        """The backend for a call of this method (Service.Method). Raises errors.Refused."""
        if (backend := self.choose_now(method, caller)) is not None:
            return backend
        assert self.own.accounts is not None, "only a gateway with accounts has to wait"
        await self.own.accounts.known()
        return await self.choose(method, caller)

    def choose_now(self, method: str, caller: Caller) -> Backend | None:
        """Like `choose`, but returns None while the cluster's users have not been read."""
        logins, store = self.own.logins, self.own.accounts
        if method == "Auth.Authenticate":
            return self.own
        if logins is not None:
            if method == "Auth.AuthStatus":
                return self.own
            return self._others[logins.client_of(caller.token, caller.common_name)]
        if store is not None and not store.is_known:
            return None
        if store is None or not store.accounts.enabled:
            return self.own
        user = store.user_of(caller.token, caller.common_name)
        if method in _FOR_ROOT and not store.accounts.is_root(user):
            refuse("permission denied", errors.PERMISSION_DENIED)
        return self.own.acting_as(user)

    def set_address(self, address: str) -> None:
        """Set the URL at which clients reach the gateway."""
        for backend in {self.own, *self._others.values()}:
            backend.address = address


async def open_backends(
    stack: AsyncExitStack, data_dir: Path, timeout_ms: int, users: Path | None
) -> Backends:
    """Run the directory's default client until `stack` ends; with users, all its clients.

    Raises errors.BadCluster, BadUsersError, OSError.
    """
    own = await stack.enter_async_context(Client.from_directory(data_dir, documents=False))
    signer = Ed25519Signer.load(data_dir / CLIENT_KEY_FILE)
    if users is None:
        backend = Backend(own, timeout_ms)
        backend.accounts = await stack.enter_async_context(
            open_accounts(own, timeout_ms, token_secret(own, signer))
        )
        return Backends(backend)
    (name,) = (one.name for one in own.record.clients if one.key == signer.public_key)
    clients = {name: own}
    for file in sorted((data_dir / CLIENTS).glob("*.key")):
        if file.stem in clients:
            continue
        try:
            client = Client.from_directory(
                data_dir, documents=False, key_file=f"{CLIENTS}/{file.name}"
            )
        except errors.BadCluster as error:  # the client was revoked, so nobody can act as it
            _log.warning("%s cannot be used: %s", file, error)
            continue
        clients[file.stem] = await stack.enter_async_context(client)
    logins = Logins(users, clients, token_secret(own, signer))
    stack.callback(logins.tokens.close)
    backends = {name: Backend(client, timeout_ms, logins) for name, client in clients.items()}
    return Backends(backends[name], backends)


def token_secret(client: Client, signer: Ed25519Signer) -> bytes:
    """The secret that signs tokens. Only gateways with the same client key share it."""
    message = Scope(client.genesis.hash(), ZERO_HASH).signing_bytes("gateway-tokens", b"")
    return digest("gateway-tokens", signer.sign(message))
