"""The web console on a user's own machine, as `kubectl dwcp console` serves it.

It acts with that user's rights. Other users of the machine can reach its port, so a browser needs
the random key in the address that the command prints.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Final, NoReturn

import msgspec
from aiohttp import web

from dwcp import errors
from dwcp.wire.codes import Code
from dwcp_console.guard import COOKIE, set_session
from dwcp_console.server import PREFIX
from dwcp_console.session import Session
from dwcp_console.standalone import serve
from dwcp_operator.kube.api import CLUSTER, KubeApi
from dwcp_operator.kube.console.actions import refusals
from dwcp_operator.kube.console.site import KubeSite, User, row_of
from dwcp_operator.kube.objects.names import Object

COOKIE_S: Final = 30 * 24 * 3600
"""The key is useless anyway once the command has ended."""
_ADVICE: Final = "open the address that `kubectl dwcp console` printed"


class PersonalSite(KubeSite):
    """A site with one user, whose credentials `api` has. `cluster` is NAMESPACE/NAME."""

    def __init__(self, api: KubeApi, cluster: str) -> None:
        super().__init__(api)
        self.key = secrets.token_urlsafe(32)
        self._cluster = cluster

    async def enter(self, request: web.Request) -> web.Response:
        """Turn the key in the address into a cookie, and go to the cluster's page."""
        if not self._is_key(request.query.get("key", "")):
            return web.Response(status=403, text=f"The key is wrong: {_ADVICE}.\n")
        page = f"{PREFIX}/?cluster={self._cluster}"
        response = web.Response(status=302, headers={"Location": page})
        set_session(request, response, self.key, COOKIE_S)
        return response

    async def sign_in(self, request: web.Request, name: str, password: str) -> NoReturn:
        """Tokens are not accepted, because kubectl would ignore them."""
        del request, name, password
        raise errors.Refused(Code.UNAUTHENTICATED, _ADVICE)

    async def session(self, request: web.Request) -> Session:
        """The rights of the client whose Secret the user may read."""
        return msgspec.structs.replace(await super().session(request), signs_in=False)

    async def clusters(self, request: web.Request) -> Sequence[object]:
        """Only the cluster that the command names: no ports are forwarded to others."""
        with refusals():
            raw = await self._user(request).api.get(CLUSTER, *self._cluster.split("/"))
        return [] if raw is None else [row_of(raw)]

    async def _resource(self, request: web.Request) -> tuple[KubeApi, Object]:
        if request.query.get("cluster") != self._cluster:
            raise errors.Refused(Code.INVALID_ARGUMENT, f"this console shows only {self._cluster}")
        return await super()._resource(request)

    def _user(self, request: web.Request) -> User:
        if not self._is_key(request.cookies.get(COOKIE, "")):
            raise errors.Refused(Code.UNAUTHENTICATED, _ADVICE)
        return User("", self._api, math.inf)

    def _is_key(self, text: str) -> bool:
        return text.isascii() and secrets.compare_digest(text, self.key)


async def serve_personal(
    socket_path: str, namespace: str, name: str, port: int, on_ready: Callable[[str], None]
) -> None:
    """Serve on loopback until SIGTERM or SIGINT. Raises OSError.

    `socket_path` is that of `kubectl proxy`. `on_ready` gets the address to open.
    """
    async with KubeApi.through_proxy(socket_path) as api:
        site = PersonalSite(api, f"{namespace}/{name}")

        def announce(chosen: int) -> None:
            on_ready(f"http://127.0.0.1:{chosen}/?key={site.key}")

        await serve(nullcontext(site), port, None, announce, site.enter)
