"""Which keys have belonged to the same client, according to the epoch records."""

from __future__ import annotations

from collections.abc import Sequence

from dwcp.wire.records import EpochRecord


def keys_of_client(records: Sequence[EpochRecord], key: bytes) -> set[bytes]:
    """A key of the newest record, and all keys that rotations have replaced with it.

    A record without the client ends the search: a name that comes back is another client.
    """
    keys: set[bytes] = set()
    name = None
    for record in reversed(records):
        # The key goes first, because all names change when a cluster is converted to sites.
        matches = [client for client in record.clients if client.key == key]
        matches += [client for client in record.clients if client.name == name]
        if not matches:
            break
        name = matches[0].name
        key = matches[0].key
        keys.add(key)
    return keys
