"""Applies the resource's client rights to the cluster.

Administrators can change rights too, so the log is read again when the resource has changed, when
this process starts, and every few minutes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Final

from dwcp.client import Client
from dwcp.errors import BrokenAnswer, DWCPError
from dwcp.keys import prefix_end
from dwcp.wire.operations import Access, AccessGetRequest, AccessGetResponse, Grant
from dwcp_operator.errors import ActionError
from dwcp_operator.plan.access_order import Rights, SetRights, may_administer, plan_access
from dwcp_operator.resource.access import AccessStatus, ClientAccess
from dwcp_operator.resource.cluster import ClusterSpec

RECHECK_S: Final = 300.0
RETRY_S: Final = 2.0
TIMEOUT_MS: Final = 5000
RIGHTS_LENGTH_MAX: Final = 1024


class AccessError(ActionError):
    """Rights could not be read or changed now."""


def rights_of(entry: ClientAccess | None) -> Access | None:
    """The rights that an entry of spec.access grants. Without an entry, None: all rights."""
    if entry is None:
        return None
    prefixes = sorted({*entry.read, *entry.write})
    grants = tuple(
        Grant(
            prefix.encode(),
            prefix_end(prefix),
            read=prefix in entry.read,
            write=prefix in entry.write,
        )
        for prefix in prefixes
    )
    return Access(admin=entry.admin, grants=grants)


def wanted_rights(
    clients: Sequence[str], access: Sequence[ClientAccess]
) -> dict[str, Access | None]:
    """The desired rights of each client."""
    entries = {entry.client: entry for entry in access}
    return {name: rights_of(entries.get(name)) for name in clients}


def administrator(spec: ClusterSpec) -> str:
    """A client that the resource makes an administrator. There always is one."""
    wanted = wanted_rights(spec.clients, spec.access or ())
    return next(name for name in spec.clients if may_administer(wanted[name]))


def describe_rights(access: Access | None) -> str:
    """Rights in words, for the status."""
    if access is None:
        return "everything"
    words = ["administer"] if access.admin else []
    for grant in access.grants:
        verbs = [verb for verb, may in (("read", grant.read), ("write", grant.write)) if may]
        words.append(f"{' and '.join(verbs)} {_keys(grant)}")
    return ("; ".join(words) or "nothing")[:RIGHTS_LENGTH_MAX]


def _keys(grant: Grant) -> str:
    key = grant.key.decode(errors="backslashreplace")
    if grant.range_end == prefix_end(grant.key):
        return f"{key}*"
    end = grant.range_end.decode(errors="backslashreplace")
    return f"[{key}, {end})" if grant.range_end else key


@dataclass(frozen=True, slots=True)
class ClientRoster:
    """The clients' public keys by name, and which of them are in the current epoch.

    The keys include clients that are being added or removed.
    """

    keys: Mapping[str, bytes]
    present: frozenset[str]


class RightsReconciler:
    """Reconciles the client rights of one cluster. `now_s` is a monotonic clock."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._seen: tuple[dict[str, Access | None], ClientRoster, float] | None = None
        self._retry_at_s = 0.0
        self.status: tuple[AccessStatus, ...] | None = None
        """The clients' rights; None until they are known."""

    def is_due(self, wanted: Rights, roster: ClientRoster) -> bool:
        """Whether it is time to read the rights from the log."""
        if self._now_s() < self._retry_at_s:
            return False
        if self._seen is None:
            return True
        rights, asked, at_s = self._seen
        return (rights, asked) != (wanted, roster) or self._now_s() - at_s >= RECHECK_S

    def has_applied(self, wanted: Rights) -> bool:
        """Whether rights are applied as far as possible, so that new clients may join."""
        return self._seen is not None and self._seen[0] == wanted

    def is_outdated(self, wanted: Rights) -> bool:
        """Whether the desired rights have changed since the last read."""
        return self._seen is not None and self._seen[0] != wanted

    async def apply(
        self,
        wanted: dict[str, Access | None],
        roster: ClientRoster,
        open_client: Callable[[str], Client],
    ) -> tuple[SetRights, ...]:
        """Read the rights from the log, apply the differences, and return the changes.

        `open_client` connects as a current client, by name. Raises AccessError; earlier changes
        stay in effect.
        """
        try:
            async with AsyncExitStack() as stack:
                return await self._apply(wanted, roster, _Connections(stack, open_client))
        except (DWCPError, ValueError) as error:
            self._seen, self._retry_at_s = None, self._now_s() + RETRY_S
            raise AccessError(str(error)) from None

    async def _apply(
        self, wanted: dict[str, Access | None], roster: ClientRoster, connections: _Connections
    ) -> tuple[SetRights, ...]:
        if not roster.present:  # all are new: one without an entry does it later
            self._seen = (wanted, roster, self._now_s())
            return ()
        keys = roster.keys
        names = sorted(keys)
        # A client that is being removed may have lost its key already.
        reader = await connections.get(min(roster.present & wanted.keys() or roster.present))
        asked = [AccessGetRequest(keys[name]) for name in names]
        answer = await reader.execute(*asked, timeout_ms=TIMEOUT_MS)
        held: dict[str, Access | None] = {}
        for name, result in zip(names, answer.results, strict=True):
            if not isinstance(result, AccessGetResponse):
                raise BrokenAnswer(f"what {name} may do is unknown: {result!r:.100}")
            held[name] = result.access
        steps = plan_access(wanted, held, roster.present)
        for step in steps:
            worker = await connections.get(step.by)
            await worker.set_access(keys[step.client], step.access, timeout_ms=TIMEOUT_MS)
            held[step.client] = step.access
        self._seen = (wanted, roster, self._now_s())
        words = {name: describe_rights(held[name]) for name in sorted(wanted)}
        self.status = tuple(AccessStatus(client=name, rights=words[name]) for name in words)
        return steps


class _Connections:
    """Connected clients. Each is opened only once."""

    def __init__(self, stack: AsyncExitStack, open_client: Callable[[str], Client]) -> None:
        self._stack = stack
        self._open = open_client
        self._clients: dict[str, Client] = {}

    async def get(self, name: str) -> Client:
        if name not in self._clients:
            self._clients[name] = await self._stack.enter_async_context(self._open(name))
        return self._clients[name]
