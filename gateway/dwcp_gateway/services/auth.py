"""etcd's Auth service. All gateways of a cluster share users, roles and the enabled flag."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from google.protobuf.message import Message

from dwcp.wire.codes import Code
from dwcp.wire.operations import Grant
from dwcp_gateway.auth.account_store import NOT_ENABLED, AccountStore
from dwcp_gateway.auth.accounts import END, ROOT, Accounts, Change, refuse
from dwcp_gateway.auth.rights import deny
from dwcp_gateway.auth.tokens import SESSION_S, TOKEN_S
from dwcp_gateway.auth.user_file import ANYBODY
from dwcp_gateway.backend import Backend, Unsupported
from dwcp_gateway.proto import rpc_pb2 as pb
from dwcp_gateway.proto.auth_pb2 import Permission
from dwcp_gateway.services.messages import enum_name

EVERYTHING: Final = Permission(permType=Permission.READWRITE, key=b"", range_end=b"\0")


def _store(backend: Backend) -> AccountStore:
    if backend.accounts is None:
        raise Unsupported("this server has no users")
    return backend.accounts


async def _change(backend: Backend, change: Change) -> int:
    """Change the newest accounts, if the caller is root in these too."""

    def checked(newest: Accounts) -> Accounts:
        # The call was admitted with accounts that may be old by now. Without this check, a former
        # root could make itself root again.
        user = backend.rights.user()
        if user is None or newest.is_root(user):
            return change(newest)
        # A user from a user file is root through its client, whose write the replicas check.
        client = backend.rights.client_name
        return change(newest) if client and newest.client_of(user) == client else deny()

    return await _store(backend).change(checked, backend.rights.owner)


def _changing(
    answer: Callable[..., Message], change: Callable[..., Accounts], *fields: str
) -> Callable[[Backend, Message], Awaitable[Message]]:
    """A method that calls `change` with the accounts, and with these fields of its request."""

    async def handle(backend: Backend, m: Message) -> Message:
        values = [getattr(m, name) for name in fields]
        revision = await _change(backend, lambda now: change(now, *values))
        return answer(header=backend.header(revision))

    return handle


enable = _changing(pb.AuthEnableResponse, Accounts.enable)
disable = _changing(pb.AuthDisableResponse, Accounts.disable)
user_delete = _changing(pb.AuthUserDeleteResponse, Accounts.delete_user, "name")
user_grant = _changing(pb.AuthUserGrantRoleResponse, Accounts.grant_role, "user", "role")
user_revoke = _changing(pb.AuthUserRevokeRoleResponse, Accounts.revoke_role, "name", "role")
role_add = _changing(pb.AuthRoleAddResponse, Accounts.add_role, "name")
role_delete = _changing(pb.AuthRoleDeleteResponse, Accounts.delete_role, "role")
role_revoke = _changing(
    pb.AuthRoleRevokePermissionResponse, Accounts.revoke, "role", "key", "range_end"
)


async def status(backend: Backend, _m: pb.AuthStatusRequest) -> pb.AuthStatusResponse:
    """Auth.AuthStatus."""
    header = backend.header(backend.newest)
    if backend.accounts is None:
        return pb.AuthStatusResponse(header=header, authRevision=1)
    await backend.accounts.refresh()
    accounts = backend.accounts.current()
    return pb.AuthStatusResponse(
        header=header, enabled=accounts.enabled, authRevision=accounts.revision
    )


async def authenticate(backend: Backend, m: pb.AuthenticateRequest) -> pb.AuthenticateResponse:
    """Auth.Authenticate: a token for a name and its password."""
    # A gateway that is cut off knows only an old time. Its token must outlast the jump to the new.
    lifetime_s = SESSION_S if backend.presence.is_lost else TOKEN_S
    token = await log_in(backend, m.name, m.password, lifetime_s)
    return pb.AuthenticateResponse(header=backend.header(backend.newest), token=token)


async def log_in(backend: Backend, name: str, password: str, lifetime_s: int) -> str:
    """A token that lasts this long if it is not used. Raises errors.DWCPError."""
    address = backend.rights.caller.address
    if backend.accounts is None:
        refuse(NOT_ENABLED)
    return await backend.accounts.authenticate(name, password, address, lifetime_s)


# --- users -----------------------------------------------------------------------------------


async def user_add(backend: Backend, m: pb.AuthUserAddRequest) -> pb.AuthUserAddResponse:
    """Auth.UserAdd."""
    password = "" if m.options.no_password else await _hash(backend, m.password, m.hashedPassword)
    revision = await _change(backend, lambda now: now.add_user(m.name, password))
    return pb.AuthUserAddResponse(header=backend.header(revision))


async def user_get(backend: Backend, m: pb.AuthUserGetRequest) -> pb.AuthUserGetResponse:
    """Auth.UserGet."""
    if backend.rights.user() != m.name and not await backend.rights.is_root():
        deny()
    accounts = await _store(backend).read()
    return pb.AuthUserGetResponse(
        header=backend.header(backend.newest), roles=accounts.user(m.name).roles
    )


async def user_list(backend: Backend, _m: pb.AuthUserListRequest) -> pb.AuthUserListResponse:
    """Auth.UserList."""
    users = (await _store(backend).read()).users
    names = sorted(name for name, user in users.items() if name != ANYBODY or not user.client)
    return pb.AuthUserListResponse(header=backend.header(backend.newest), users=names)


async def user_password(
    backend: Backend, m: pb.AuthUserChangePasswordRequest
) -> pb.AuthUserChangePasswordResponse:
    """Auth.UserChangePassword."""
    # As in etcd, an empty password removes the old one, and does not let anyone log in.
    is_given = m.password or m.hashedPassword
    password = await _hash(backend, m.password, m.hashedPassword) if is_given else ""
    revision = await _change(backend, lambda now: now.change_password(m.name, password))
    return pb.AuthUserChangePasswordResponse(header=backend.header(revision))


async def _hash(backend: Backend, password: str, hashed: str) -> str:
    """The hash to store. As in etcd, a password takes precedence over a bcrypt hash."""
    if hashed and not password:
        raise Unsupported("hashed passwords aren't supported: send the password")
    return await _store(backend).tokens.hash(password)


# --- roles -----------------------------------------------------------------------------------


async def role_get(backend: Backend, m: pb.AuthRoleGetRequest) -> pb.AuthRoleGetResponse:
    """Auth.RoleGet."""
    if not await backend.rights.is_root() and m.role not in _own_roles(backend):
        deny()
    accounts = await _store(backend).read()
    held = accounts.role(m.role)
    permissions = [EVERYTHING] if m.role == ROOT else map(_message, held)
    return pb.AuthRoleGetResponse(header=backend.header(backend.newest), perm=permissions)


async def role_list(backend: Backend, _m: pb.AuthRoleListRequest) -> pb.AuthRoleListResponse:
    """Auth.RoleList."""
    names = sorted((await _store(backend).read()).roles)
    return pb.AuthRoleListResponse(header=backend.header(backend.newest), roles=names)


async def role_grant(
    backend: Backend, m: pb.AuthRoleGrantPermissionRequest
) -> pb.AuthRoleGrantPermissionResponse:
    """Auth.RoleGrantPermission."""
    if not m.HasField("perm"):
        refuse("permission not given", Code.INVALID_ARGUMENT)
    if not m.perm.key or (m.perm.range_end not in (b"", END) and m.perm.range_end <= m.perm.key):
        refuse("invalid auth management", Code.INVALID_ARGUMENT)
    kind = enum_name(("READ", "WRITE", "READWRITE"), m.perm.permType, "permType")
    permission = Grant(m.perm.key, m.perm.range_end, kind != "WRITE", kind != "READ")
    revision = await _change(backend, lambda now: now.grant(m.name, permission))
    return pb.AuthRoleGrantPermissionResponse(header=backend.header(revision))


def _own_roles(backend: Backend) -> tuple[str, ...]:
    """The roles of a caller who is not root."""
    name = backend.rights.user() or ""
    return _store(backend).current().user(name).roles


def _message(one: Grant) -> Permission:
    kind = Permission.READ if one.read else Permission.WRITE
    if one.read and one.write:
        kind = Permission.READWRITE
    return Permission(permType=kind, key=one.key, range_end=one.range_end)
