"""What the console needs from the place where it runs, and how a gateway provides that."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from typing import Final, Protocol
from urllib.parse import urlsplit

from aiohttp import web

from dwcp import errors
from dwcp.console.actions import Actions
from dwcp.console.documents import Documents
from dwcp.console.guard import COOKIE
from dwcp.console.monitor import Monitor, Status
from dwcp.console.session import Session, session_of
from dwcp.gateway.auth import authenticate
from dwcp.gateway.backend import UNIMPLEMENTED, Backend
from dwcp.gateway.backends import Backends, Caller, common_name_of
from dwcp.gateway.proto.rpc_pb2 import AuthenticateRequest

UNAUTHENTICATED: Final = 16


class Site(Protocol):
    """Methods that take a request check its user's rights, and raise errors.Refused."""

    kubernetes: bool
    """Whether users sign in with a Kubernetes token, and choose among several clusters."""
    documents: Documents

    def host_names(self) -> Collection[str]:
        """Names under which the console may be opened without TLS."""

    async def run(self) -> None:
        """Do background work until cancelled."""

    async def sign_in(self, name: str, password: str) -> str:
        """The value of the session cookie."""

    def sign_out(self, request: web.Request) -> None:
        """Forget the session."""

    async def session(self, request: web.Request) -> Session:
        """Who is signed in."""

    async def clusters(self, request: web.Request) -> Sequence[object]:
        """The clusters to choose from."""

    async def monitor(self, request: web.Request) -> Monitor:
        """For the overview and the evidence."""

    async def backend(self, request: web.Request) -> Backend:
        """For keys and documents."""

    async def actions(self, request: web.Request) -> Actions:
        """For changes of the cluster."""


class GatewaySite:
    """One cluster, with the gateway's users. `actions` may block; None turns actions off."""

    kubernetes = False

    def __init__(
        self, backends: Backends, status: Status, actions: Callable[[], Actions] | None
    ) -> None:
        self._backends = backends
        self._monitor = Monitor(backends.own.client, status)
        self._actions = actions
        self.documents = Documents()

    def host_names(self) -> Collection[str]:
        """The name in --advertise."""
        return {urlsplit(self._backends.own.address).hostname or ""}

    async def run(self) -> None:
        """Watch the members."""
        await self._monitor.run()

    async def sign_in(self, name: str, password: str) -> str:
        """A token, as etcd's clients get it."""
        asked = AuthenticateRequest(name=name, password=password)
        return (await authenticate(self._backends.own, asked)).token

    def sign_out(self, request: web.Request) -> None:
        """Tokens are signed, so the gateway has nothing to forget."""

    async def session(self, request: web.Request) -> Session:
        """The user, and the rights of the user's client."""
        return await session_of(await self.backend(request))

    async def clusters(self, request: web.Request) -> Sequence[object]:
        """A gateway serves only one cluster, so there are none to choose from."""
        del request
        return ()

    async def monitor(self, request: web.Request) -> Monitor:
        """Every user may see the overview."""
        await self.backend(request)
        return self._monitor

    async def backend(self, request: web.Request) -> Backend:
        """The same backend that the user gets through etcd's API."""
        caller = Caller(request.cookies.get(COOKIE, ""), common_name_of(request.transport))
        try:
            return await self._backends.choose("KV", caller)
        except errors.Refused as error:
            raise errors.Refused(UNAUTHENTICATED, str(error)) from None

    async def actions(self, request: web.Request) -> Actions:
        """For administrators only."""
        if not (await self.session(request)).admin:
            raise errors.Refused(
                errors.PERMISSION_DENIED, "only administrators can change the cluster"
            )
        if self._actions is None:
            raise errors.Refused(
                UNIMPLEMENTED,
                "this gateway cannot change the cluster. For a local cluster, start the gateway "
                "with `--actions`. On Kubernetes, use the operator's console",
            )
        return await asyncio.to_thread(self._actions)
