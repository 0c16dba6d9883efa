"""Ends a connection in the same way on all versions of Python."""

from __future__ import annotations

import asyncio
from contextlib import suppress


def abort_transport(transport: asyncio.WriteTransport) -> None:
    """Close a transport at once, even if it is closing or closed."""
    # Python 3.11.2 raises this for a TLS transport that both sides have closed.
    with suppress(AttributeError):
        transport.abort()
