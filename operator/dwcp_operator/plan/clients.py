"""Decides which key and which rights each client has in the next epoch.

An *epoch* is a period with fixed members and clients, which its *record* lists. Every new record
takes its clients from `next_client`.

One edit of the manifest can both widen a client's rights and ask for a new key, as after a leak.
The old key must not get the wider rights, even if the operator stops before the new key exists.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from dwcp.rights import rights_text
from dwcp.wire.records import ClientIdentity
from dwcp.wire.rights import (
    NO_RIGHTS,
    exceeds,
)
from dwcp_operator.resource.access import ClientSpec


def next_client(
    wanted: ClientSpec, current: ClientIdentity | None, key: bytes | None, *, is_rotating: bool
) -> ClientIdentity | None:
    """A client's entry in the next record, or None if it has no key yet.

    `key` is its stored public key, or None if that is missing or revoked. `is_rotating` says that
    the manifest asks for a newer one.
    """
    if key is None:
        if current is None:
            return None
        key = current.key  # only our copy is lost, and applications still use it
    held = current.rights if current is not None and current.key == key else NO_RIGHTS
    must_wait = is_rotating and exceeds(wanted.rights, held)
    return ClientIdentity(wanted.name, key, held if must_wait else wanted.rights)


def client_changes(
    before: Mapping[str, ClientIdentity], after: Mapping[str, ClientIdentity]
) -> Iterator[str]:
    """Describe each difference between two epochs' clients in a sentence."""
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
