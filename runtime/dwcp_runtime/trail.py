"""Reads the audit trail of a running cluster: its record of who changed what.

The trail arrives in pages of records. A record is a request with all its changes, and a row is a
request with one of them. The client needs the permission `audit`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from typing import Final

import msgspec
from msgspec.structs import replace

from dwcp.client import Client
from dwcp.driver import driver_of
from dwcp.wire.audit import OK, Record, Row, TrailPage, TrailRequest, row_order

PAGES_MAX: Final = 256
"""Ends a read that cannot keep up with the writers. The largest trail has under half as many."""
_ON_KEYS: Final = ("put", "delete", "lease_revoke", "lease_expire")
"""The operations that change keys.

Operations on documents are left out. Their rows also have a key and a revision, but that revision
belongs to an unrelated change.
"""

_decode_records: Final = msgspec.msgpack.Decoder(list[Record]).decode


def rows_in(records: bytes) -> list[Row]:
    """Decode records into rows, oldest first. Raises msgspec.DecodeError."""
    decoded = _decode_records(records)
    rows = ((request, change) for request, changes in decoded for change in changes)
    return sorted(rows, key=row_order)


async def trail_pages(client: Client, request: TrailRequest) -> AsyncIterator[TrailPage]:
    """The verified pages from the request's position on. Raises DWCPError."""
    for _ in range(PAGES_MAX):
        _, page = await driver_of(client).ask(request, TrailPage)
        yield page
        if page.is_last:
            return
        request = replace(request, position=page.position)


async def rows_of_key(client: Client, key: bytes, revisions: Collection[int]) -> list[Row]:
    """The changes of a key at these revisions, if the trail still has them. Raises DWCPError."""
    rows: list[Row] = []
    pages = trail_pages(client, TrailRequest(key=key, from_revision=min(revisions)))
    async for page in pages:
        for request, change in rows_in(page.records):
            is_change = change.outcome == OK and change.operation in _ON_KEYS
            if is_change and change.revision in revisions and change.concerns(key):
                rows.append((request, change))
        if page.position.revision > max(revisions):
            break
    return rows
