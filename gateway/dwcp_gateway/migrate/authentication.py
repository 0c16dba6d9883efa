"""Keeps a migration from dropping authentication.

Users cannot be copied: neither store shows its passwords. So each step that gives keys or clients
to the other store first checks that this store refuses strangers too.
"""

from __future__ import annotations

from typing import Final

from dwcp import errors
from dwcp.wire.codes import Code
from dwcp_gateway.migrate.stores import FIRST_KEY, EtcdApi, MigrationError
from dwcp_gateway.proto import rpc_pb2 as pb
from dwcp_gateway.services.methods import METHODS

_READS: Final = ("Authenticate", "AuthStatus", "Get", "List")
CHANGES: Final = {one for one in METHODS if one.startswith("Auth.") and not one.endswith(_READS)}
NOT_COPIED: Final = (
    "a roll-back would undo this change of users or roles: make it in etcd and in DWCP directly, "
    "or run `dwcp migrate finish` first"
)
_COMMANDS: Final = "`user add`, `role add`, `role grant-permission` and `user grant-role`"
_HOW: Final = {
    "DWCP": "Point etcdctl at a gateway of the cluster (`dwcp gateway` starts one), create the "
    f"users and roles with {_COMMANDS}, and run `etcdctl auth enable`. If you use --to, add "
    "--to-user root.",
    "etcd": f"Point etcdctl at etcd itself, create the users and roles with {_COMMANDS}, and run "
    "`etcdctl auth enable`. Restart the proxy with --user root.",
}


async def check_protected(leader: EtcdApi, follower: EtcdApi) -> None:
    """Refuse a follower that is open while the leader isn't. Raises MigrationError, DWCPError."""
    if await _needs_login(leader) and not await _needs_login(follower):
        raise MigrationError(
            f"{leader.name} has authentication and {follower.name} doesn't, so anyone could read "
            f"and change the keys. {_HOW[follower.name]} Then try again."
        )


async def check_cut_over(etcd: EtcdApi, dwcp: EtcdApi) -> None:
    """Refuse unless DWCP lets in the same users as etcd. Raises MigrationError, DWCPError."""
    in_dwcp = await _users(dwcp)  # first, because this makes a gateway read its users again
    await check_protected(etcd, dwcp)
    if not await _needs_login(dwcp):
        return
    if not await _needs_login(etcd):
        raise MigrationError(
            "DWCP has authentication and etcd doesn't, so your programs would be locked out. Run "
            "`etcdctl auth disable` on a gateway, and enable it after `dwcp migrate finish`."
        )
    if in_dwcp is not None and (missing := (await _users(etcd) or set()) - in_dwcp):
        raise MigrationError(
            f"these users of etcd don't exist in DWCP: {', '.join(sorted(missing))}. Point etcdctl "
            f"at a gateway, and create them with {_COMMANDS}. Then try again."
        )


async def _needs_login(store: EtcdApi) -> bool:
    """Try a read without a token. Auth.AuthStatus needs root, and ignores a user file's `*`."""
    try:
        await store.call("KV.Range", pb.RangeRequest(key=FIRST_KEY, count_only=True), "")
    except errors.Refused as refused:
        if refused.code in (Code.INVALID_ARGUMENT, Code.UNAUTHENTICATED):
            return True
        if refused.code != Code.PERMISSION_DENIED:  # the stranger got in, with other keys
            raise
    return False


async def _users(store: EtcdApi) -> set[str] | None:
    """The names of a store's users, or None if the migration may not list them."""
    try:
        return set((await store.call("Auth.UserList", pb.AuthUserListRequest())).users)
    except errors.Refused:
        return None
