"""`dwcp console`: the web console for all clusters of a Kubernetes cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dwcp_cli.gateway import judge, tls_files
from dwcp_cli.options import EXISTING_FILE, TLS_OPTIONS

if TYPE_CHECKING:
    from aiohttp import web


@click.command()
@click.option(
    "--api-server",
    default="https://kubernetes.default.svc",
    show_default=True,
    metavar="URL",
    help="The Kubernetes API server.",
)
@click.option(
    "--api-authority",
    type=EXISTING_FILE,
    required=True,
    help="The API server's CA certificate, PEM.",
)
@click.option(
    "--port",
    type=click.IntRange(1, 65535),
    default=8090,
    show_default=True,
    help="The port to listen on. Without TLS, only localhost can connect.",
)
@TLS_OPTIONS
def console(
    api_server: str,
    api_authority: Path,
    port: int,
    tls_certificate: Path | None,
    tls_key: Path | None,
) -> None:
    """Serve the web console for all clusters on Kubernetes.

    The operator's chart runs this command if console.enabled is set. For a local cluster, open the
    address that `dwcp up` prints.
    """
    from aiohttp import web

    from dwcp.certificates import renewing_context

    tls = tls_files(tls_certificate, tls_key, None)
    try:
        web.run_app(
            _application(api_server, api_authority),
            # Tokens must not cross the network unencrypted.
            host="127.0.0.1" if tls is None else None,
            port=port,
            ssl_context=None if tls is None else renewing_context(tls),
            handler_cancellation=True,
            shutdown_timeout=1,
            access_log=None,
            print=lambda _: click.echo(f"The console listens on port {port}."),
        )
    except OSError as error:
        raise click.ClickException(f"cannot start the console: {error}") from None


async def _application(api_server: str, authority: Path) -> web.Application:
    from aiohttp import web

    from dwcp.console.server import BODY_BYTES_MAX, PREFIX, Console
    from dwcp_operator.kube.api import KubeApi
    from dwcp_operator.kube.console.site import KubeSite

    api = KubeApi.without_credentials(api_server, str(authority))

    async def connected(_app: web.Application) -> AsyncIterator[None]:
        async with api:
            yield

    async def redirect(_request: web.Request) -> web.Response:
        raise web.HTTPFound(f"{PREFIX}/")

    app = web.Application(client_max_size=BODY_BYTES_MAX)
    app.cleanup_ctx.append(connected)
    app.router.add_get("/", redirect)
    app.add_subapp(PREFIX, Console(KubeSite(api), judge).application())
    return app
