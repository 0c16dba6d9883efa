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
    sources: Sources,
    names: tuple[str, ...],
    compare: tuple[str, ...],
    file: Path,
    *,
    accepts_loss: bool,
) -> tuple[Origin, str]:
    """Verify the sources in `names`, and combine their data into `file`.

    Returns the new cluster's origin, and the loss in words.

    `file` must be in a temporary directory. The volumes in `compare` are only a cross-check. If
    they have data that `file` lacks, this function fails, unless `accepts_loss` is set. Raises
    BackupError, AdminError, OSError.
    """
    if all(name.startswith("https://") for name in names):
        verified = sources.recover(names, (), file)
    elif accepts_loss:
        verified = sources.recover(compare, names, file)
    else:
        verified = sources.assemble(names, file)
        if compare:
            # The volumes need not be proven genuine, because their data is never served.
            compared = dataclasses.replace(sources, accepts_unproven=True)
            verified.check_contains(compared.recover(compare, (), file.with_name("own")))
    return msgspec.structs.replace(verified.origin, loss=verified.accepted_loss), verified.loss


async def serve_backup(
    file: Path, origin: Origin, loss: str, host: str, port: int, origin_port: int, tls: TlsFiles
) -> None:
    """Serve until SIGTERM arrives. Raises OSError.

    `/backup` is served on `port`, and requires a client certificate from `tls.authority`. `/origin`
    and `/loss` are served on `origin_port`, and are open to anybody. They return only metadata,
    such as the backup's hashes and sizes.
    """
    assert tls.authority is not None, "serving a decrypted backup requires client certificates"

    async def get_origin(_request: web.Request) -> web.Response:
        return web.Response(body=msgspec.msgpack.encode(origin), content_type="application/msgpack")

    async def get_loss(_request: web.Request) -> web.Response:
        return web.Response(text=loss)

    async def get_backup(_request: web.Request) -> web.FileResponse:
        return web.FileResponse(file)

    tls_for_anybody = TlsFiles(tls.certificate, tls.key)
    ports = [
        (port, [web.get("/backup", get_backup)], tls),
        (
            origin_port,
            [web.get("/origin", get_origin), web.get("/loss", get_loss)],
            tls_for_anybody,
        ),
    ]
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with AsyncExitStack() as running:
        for number, routes, files in ports:
            app = web.Application()
            app.add_routes(routes)
            runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
            await runner.setup()
            running.push_async_callback(runner.cleanup)
            context = renewing_context(files, TlsMonitor(CollectorRegistry()))
            await web.TCPSite(runner, host or None, number, ssl_context=context).start()
        await stop.wait()
