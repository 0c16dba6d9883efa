"""Changes the members and clients of a running local cluster, and waits for the result.

Each function checks the request, and edits the manifest. The supervisor does the rest. All raise
LocalError.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence

from dwcp.client import Client
from dwcp.errors import DWCPError
from dwcp.identity import Ed25519Signer
from dwcp.wire.records import EpochRecord
from dwcp_operator.local import control, manifest_edits
from dwcp_operator.local.errors import RefusedChangeError
from dwcp_operator.local.layout import Layout, open_layout
from dwcp_operator.resource.cluster import ClusterStatus
from dwcp_operator.status.cluster_status import has_quorum

_BY_POLICY = "the sites set the number of members together: change spec.policy"


class NotAMemberError(RefusedChangeError):
    """The cluster has no member with that name."""


class NoQuorumError(RefusedChangeError):
    """Too few members vote to agree on a change."""


def scale(layout: Layout, replicas: int, timeout_s: float, emit: control.Emit) -> ClusterStatus:
    """Change the number of members."""
    if open_layout(layout.root)[2].spec.policy is not None:
        raise RefusedChangeError(_BY_POLICY)
    generation = manifest_edits.edit(layout, manifest_edits.scale(replicas))
    return control.follow(layout, generation, timeout_s, emit)


def change_members(
    layout: Layout, remove: Sequence[str], difference: int, timeout_s: float, emit: control.Emit
) -> ClusterStatus:
    """Remove the named members, and change the number of members by `difference`."""
    generation = asyncio.run(request_member_change(layout, remove, difference))
    return control.follow(layout, generation, timeout_s, emit)


async def request_member_change(layout: Layout, remove: Sequence[str], difference: int) -> int:
    """Like `change_members`, but return the manifest's new generation without waiting."""
    status = await control.observe(layout)
    _check_members(status, remove)
    available = next(c for c in status.conditions if c.type == "Available")
    # A saved change would be carried out whenever the quorum returns, long after the timeout.
    if not has_quorum(status):
        raise NoQuorumError(f"the members cannot agree on a change: {available.message}")
    replicas = len(status.members) + difference
    if (spec := open_layout(layout.root)[2].spec).policy is not None:
        if difference:
            raise RefusedChangeError(_BY_POLICY)
        replicas = spec.replicas
    return manifest_edits.edit(layout, manifest_edits.remove_members(remove, replicas))


def rotate_member_key(layout: Layout, name: str, timeout_s: float) -> None:
    """Give a member a new identity key, and wait for the epoch that names it."""
    _check_members(asyncio.run(control.observe(layout)), (name,))
    before = control.newest_record(layout).members
    manifest_edits.edit(layout, manifest_edits.rotate_member_key(name))
    control.wait_for_record(layout, lambda record: record.members != before, timeout_s)


def rotate_admin_key(layout: Layout, timeout_s: float) -> EpochRecord:
    """Replace the admin key, and wait until the old one is erased. Raises KeyFileError too."""
    if control.newest_record(layout).has_sites:
        raise RefusedChangeError("this cluster has sites and no admin key: change spec.policy")
    status = asyncio.run(control.observe(layout)).admin_key
    old = Ed25519Signer.load(layout.admin_key).public_key
    if status is not None and not status.held:
        raise RefusedChangeError(f"{layout.admin_key} is not the key in force: see `dwcp status`")
    manifest_edits.edit(layout, manifest_edits.rotate_admin_key)

    def is_done(record: EpochRecord) -> bool:
        return old != record.admin == Ed25519Signer.load(layout.admin_key).public_key

    return control.wait_for_record(layout, is_done, timeout_s)


def _check_members(status: ClusterStatus, names: Sequence[str]) -> None:
    members = [member.name for member in status.members]
    if unknown := [name for name in names if name not in members]:
        raise NotAMemberError(
            f"{unknown[0]} is not a member of epoch {status.epoch}: its members are "
            f"{', '.join(members)}"
        )
    if status.policy is not None and status.policy.version is not None:
        own = [
            n for one in status.sites or () if one.name == status.policy.site for n in one.members
        ]
        if others := [name for name in names if name not in own]:
            raise NotAMemberError(f"{others[0]} is not this site's member: ask its own site")


def add_client(
    layout: Layout, name: str, rights: Mapping[str, object] | None, timeout_s: float
) -> EpochRecord:
    """Add a client with these rights, as in spec.access, or with all rights if None."""
    # Once spec.access exists, every client that it does not name gets all rights. That would
    # silently lift the limits that were set through the API.
    needs_check = rights is not None and open_layout(layout.root)[2].spec.access is None
    needs_check = needs_check and not control.newest_record(layout).has_sites
    if needs_check and (limited := asyncio.run(_limited_clients(layout))):
        raise RefusedChangeError(
            f"the rights of {', '.join(limited)} were not set in the manifest, and would be lost: "
            "write them into spec.access first"
        )
    manifest_edits.edit(layout, manifest_edits.add_client(name, rights))
    return _wait_for_clients(layout, lambda keys: name in keys, timeout_s)


def revoke_client(layout: Layout, name: str, timeout_s: float) -> EpochRecord:
    """Remove a client."""
    manifest_edits.edit(layout, manifest_edits.revoke_client(name))
    return _wait_for_clients(layout, lambda keys: name not in keys, timeout_s)


def rotate_client_key(layout: Layout, name: str, timeout_s: float) -> EpochRecord:
    """Give a client a new key."""
    before = control.own_clients(layout, control.newest_record(layout)).get(name)
    manifest_edits.edit(layout, manifest_edits.rotate_client_key(name))
    return _wait_for_clients(layout, lambda keys: keys.get(name) not in (None, before), timeout_s)


async def _limited_clients(layout: Layout) -> list[str]:
    keys = control.own_clients(layout, control.newest_record(layout))
    try:
        async with Client.from_directory(layout.root, documents=False) as client:
            return [name for name, key in keys.items() if await client.access(key) is not None]
    except DWCPError as error:
        raise RefusedChangeError(f"the current rights of clients cannot be read: {error}") from None


def _wait_for_clients(
    layout: Layout, matches: Callable[[dict[str, bytes]], bool], timeout_s: float
) -> EpochRecord:
    return control.wait_for_record(
        layout, lambda record: matches(control.own_clients(layout, record)), timeout_s
    )
