"""Serves one verified backup over HTTP, to the members of a cluster that is restored from it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import msgspec
from aiohttp import web

from dwcp.wire.records import Origin


def serve_backup(file: Path, origin: Origin, host: str, port: int, origin_port: int | None) -> None:
    """Serve `/backup` and `/origin` until a signal arrives. Raises OSError."""

    async def get_origin(_request: web.Request) -> web.Response:
        return web.Response(body=msgspec.msgpack.encode(origin), content_type="application/msgpack")

    async def get_backup(request: web.Request) -> web.FileResponse:
        # The backup is not encrypted. The second port is for callers that may see only its hashes.
        if request.get_extra_info("sockname")[1] == origin_port:
            raise web.HTTPNotFound
        return web.FileResponse(file)

    app = web.Application()
    app.router.add_get("/origin", get_origin)
    app.router.add_get("/backup", get_backup)

    async def serve() -> None:
        runner = web.AppRunner(app, handle_signals=True, access_log=None)
        await runner.setup()
        for one in {port, origin_port} - {None}:
            await web.TCPSite(runner, host or None, one).start()
        await asyncio.Event().wait()

    with suppress(web.GracefulExit):
        asyncio.run(serve())
