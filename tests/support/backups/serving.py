"""Waits for the server of a backup or of a volume."""

from __future__ import annotations

import asyncio


async def until_listening(server: asyncio.Task[None], port: int) -> None:
    """Return when the port is open. If the server fails first, raise its error."""
    async with asyncio.timeout(30):
        while not server.done():
            try:
                _, writer = await asyncio.open_connection("127.0.0.1", port)
            except OSError:
                await asyncio.wait((server,), timeout=0.01)
            else:
                writer.close()
                return
    await server
