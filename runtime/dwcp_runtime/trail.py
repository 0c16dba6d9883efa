"""Reads the audit trail of a running cluster. The client needs the right `audit`."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator
from typing import Final

import msgspec
from msgspec.structs import replace

from dwcp.client import Client
from dwcp.driver import driver_of
from dwcp.wire.audit import OK, Record, Row, TrailPage, TrailRequest, row_order

PAGES_MAX: Final = 256
"""Over twice the largest trail. Writers that are faster than a reader must not keep it forever."""
KEY_ROWS_MAX: Final = 1000

_decode_records: Final = msgspec.msgpack.Decoder(list[Record]).decode


def rows_in(records: bytes) -> list[Row]:
    """The rows of a page or a part, oldest first. Raises msgspec.DecodeError."""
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


async def rows_of_key(client: Client, key: bytes, from_revision: int) -> list[Row]:
    """The newest changes of a key that the trail still has, oldest first. Raises DWCPError."""
    rows: deque[Row] = deque(maxlen=KEY_ROWS_MAX)
    async for page in trail_pages(client, TrailRequest(key=key, from_revision=from_revision)):
        for request, change in rows_in(page.records):
            if change.outcome == OK and change.revision >= from_revision and change.concerns(key):
                rows.append((request, change))
    return list(rows)
