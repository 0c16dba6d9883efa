"""Decides which signing key and which rights each client has in the next epoch.

The operator calls `next_client` for each client when it prepares a new epoch record.

Suppose that a client's key has leaked. A user edits the manifest to ask for a new key, and in the
same edit gives the client more rights. The leaked key must never get those rights. So the client
keeps its old rights until the new key exists.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from dwcp.kv.rights import rights_text
from dwcp_operator.resource.access import ClientSpec
from dwcp_protocol.messages.records import ClientIdentity
from dwcp_protocol.messages.rights import (
    NO_RIGHTS,
    exceeds,
)


def next_client(
    wanted: ClientSpec, current: ClientIdentity | None, key: bytes | None, *, is_rotating: bool
) -> ClientIdentity | None:
    """Return a client's entry in the next record, or None if the client has no key yet.

    `key` is the client's public key from the operator's storage. It is None if the stored key is
    missing or revoked. `is_rotating` is true if the manifest asks for a new key.
    """
    if key is None:
        if current is None:
            return None
        # Keep the key from the current record, because applications may still be using that key.
        key = current.key
    held = current.rights if current is not None and current.key == key else NO_RIGHTS
    must_wait = is_rotating and exceeds(wanted.rights, held)
    return ClientIdentity(wanted.name, key, held if must_wait else wanted.rights)


def client_changes(
    before: Mapping[str, ClientIdentity], after: Mapping[str, ClientIdentity]
) -> Iterator[str]:
    """Yield one sentence for each difference between the clients `before` and `after`."""
    for name in sorted({*before, *after}):
        old = before.get(name)
        new = after.get(name)
        if new is None:
            yield f"client {name} is revoked"
        elif old is None:
            yield f"client {name} is added, and may {rights_text(new.rights)}"
        else:
            if old.key != new.key:
                yield f"client {name} has a new key, and the old one is revoked"
            if old.rights != new.rights:
                yield f"client {name} may now {rights_text(new.rights)}"
