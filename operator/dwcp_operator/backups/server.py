"""Serves a verified backup over TLS during a restore.

On Kubernetes, this server runs in its own Pod. The members of the new cluster download their
initial data from it.
"""

from __future__ import annotations

import asyncio
import dataclasses
import signal
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec
from aiohttp import web
from prometheus_client import CollectorRegistry

from dwcp.wire.records import Origin
from dwcp_operator.backups.sources import Sources
from dwcp_runtime.certificates import TlsFiles, TlsMonitor, renewing_context


def prepare_backup(
    sources: Sources, names: tuple[str, ...], compare: tuple[str, ...], file: Path
) -> Origin:
    """Verify the backup sources in `names`, and combine their data into `file`.

    `file` must be in a temporary directory. The sources in `compare` are only a cross-check: this
    function fails if they have data that `file` lacks. Raises BackupError, AdminError, OSError.
    """
    verified = sources.assemble(names, file)
    # The sources in `compare` need not be proven genuine, because their data is never served.
    compared = dataclasses.replace(sources, accepts_unproven=True)
    for name in compare:
        verified.check_contains(compared.assemble([name], file.with_name("own")))
    return msgspec.structs.replace(verified.origin, loss=verified.accepted_loss)


async def serve_backup(
    file: Path, origin: Origin, host: str, port: int, origin_port: int, tls: TlsFiles
) -> None:
    """Serve until SIGTERM arrives. Raises OSError.

    `/backup` is served on `port`, and requires a client certificate from `tls.authority`. `/origin`
    is served on `origin_port`, and is open to anybody. It returns only metadata, such as the
    backup's hashes and sizes.
    """
    assert tls.authority is not None, "serving a decrypted backup requires client certificates"

    async def get_origin(_request: web.Request) -> web.Response:
        return web.Response(body=msgspec.msgpack.encode(origin), content_type="application/msgpack")

    async def get_backup(_request: web.Request) -> web.FileResponse:
        return web.FileResponse(file)

    tls_for_anybody = TlsFiles(tls.certificate, tls.key)
    ports = [
        (port, web.get("/backup", get_backup), tls),
        (origin_port, web.get("/origin", get_origin), tls_for_anybody),
    ]
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with AsyncExitStack() as running:
        for number, route, files in ports:
            app = web.Application()
            app.add_routes([route])
            runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
            await runner.setup()
            running.push_async_callback(runner.cleanup)
            context = renewing_context(files, TlsMonitor(CollectorRegistry()))
            await web.TCPSite(runner, host or None, number, ssl_context=context).start()
        await stop.wait()
