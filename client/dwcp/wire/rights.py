"""The rights of a client: which key prefixes it may read and write, and its special roles.

Users set them in the cluster's manifest. The members keep them beside the client's public key, and
check them for every operation.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from dwcp.wire.constants import CLIENT_PREFIXES_MAX

MACHINE_KEY: Final = b"machine/"
"""A client that may write this key may send commands to a user's state machine."""

Prefixes = Annotated[tuple[str, ...], Meta(max_length=CLIENT_PREFIXES_MAX)]


class ClientRights(Struct, frozen=True, array_like=True):
    """What a client may do. By default, nothing.

    Attributes:
        read: The prefixes of the keys that it may read. `""` means all keys.
        write: The prefixes of the keys that it may write. This does not include reading.
        admin: It may compact, defragment, handle alarms, move the leader, and manage the gateways'
            users and the settings of documents.
        audit: It may read and archive the audit trail, which names all keys but has no values.
    """

    read: Prefixes = ()
    write: Prefixes = ()
    admin: bool = False
    audit: bool = False


NO_RIGHTS: Final = ClientRights()
ALL_RIGHTS: Final = ClientRights(read=("",), write=("",), admin=True, audit=True)


def are_within(prefixes: Prefixes, allowed: Prefixes) -> bool:
    """True if each of these prefixes begins with an allowed one."""
    return all(prefix.startswith(allowed) for prefix in prefixes)


def exceeds(rights: ClientRights, limit: ClientRights) -> bool:
    """True if `rights` allow anything that `limit` does not."""
    if rights.admin and not limit.admin:
        return True
    if rights.audit and not limit.audit:
        return True
    return not (are_within(rights.read, limit.read) and are_within(rights.write, limit.write))


def intersection(first: Prefixes, second: Prefixes) -> Prefixes:
    """The prefixes of the keys that both lists cover, sorted."""
    shared = {prefix for prefix in first if prefix.startswith(second)}
    shared |= {prefix for prefix in second if prefix.startswith(first)}
    return tuple(sorted(shared))
