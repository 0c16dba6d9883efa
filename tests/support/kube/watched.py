"""Adds discovery and watches to the fake API server, so that the whole operator can run on it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from aiohttp import web

from dwcp_operator.kube.api import Kind
from dwcp_operator.kube.process.scope import OWNED, RESOURCES
from support.kube.apiserver import ApiServer, Object

POLL_S = 0.02


class WatchedApiServer(ApiServer):
    """Serves `kinds`. `selectors` has each watch's label selector, by the watch's path."""

    def __init__(self) -> None:
        super().__init__()
        self.kinds = {Kind("v1", "Namespace"), *RESOURCES, *OWNED}
        self.forbidden: set[str] = set()
        """Namespaces in which the caller has no rights."""
        self.selectors: dict[str, str] = {}

    async def answer(self, request: web.Request) -> web.StreamResponse:
        if (document := self._discovery(request.path)) is not None:
            return web.json_response(document)
        if request.path.endswith("/selfsubjectaccessreviews"):
            where = (await request.json())["spec"]["resourceAttributes"]["namespace"]
            return web.json_response({"status": {"allowed": where not in self.forbidden}})
        if any(f"/namespaces/{where}/" in request.path for where in self.forbidden):
            return web.json_response({"kind": "Status", "code": 403}, status=403)
        return await (self._watch(request) if "watch" in request.query else self.handle(request))

    def _discovery(self, path: str) -> Object | None:
        if path == "/api":
            return {"versions": ["v1"]}
        if path == "/apis":
            pairs = {tuple(k.api_version.split("/")) for k in self.kinds if "/" in k.api_version}
            groups = [
                {"name": g, "versions": [{"version": v}], "preferredVersion": {"version": v}}
                for g, v in pairs
            ]
            return {"groups": groups}
        common = {"singularName": "", "namespaced": True, "verbs": ["list", "watch", "patch"]}
        here = [k for k in self.kinds if k.path(None) == f"{path}/{k.plural}"]
        resources = [{"name": k.plural, "kind": k.kind, **common} for k in here]
        return {"resources": resources} if here else None

    async def _watch(self, request: web.Request) -> web.StreamResponse:
        """Send the differences between lists. An object that loses its label counts as deleted."""
        *_, where, plural = request.path.split("/")
        place = (plural, where if "/namespaces/" in request.path else "", "")
        selector = self.selectors[request.path] = request.query.get("labelSelector", "")
        stream, before = web.StreamResponse(), dict[str, Object]()
        await stream.prepare(request)
        while request.transport is not None:
            items = json.loads(self._list(place, selector).text or "")["items"]
            after = {item["metadata"]["uid"]: item for item in items}
            events = [("DELETED", o) for uid, o in before.items() if uid not in after]
            events += [("MODIFIED", o) for uid, o in after.items() if before.get(uid) != o]
            for kind, item in events:
                await stream.write(json.dumps({"type": kind, "object": item}).encode() + b"\n")
            before = after
            await asyncio.sleep(POLL_S)
        return stream


@asynccontextmanager
async def serving_watches(kubeconfig: Path) -> AsyncIterator[WatchedApiServer]:
    """Run the server on a loopback port, and write a kubeconfig for it."""
    server, app = WatchedApiServer(), web.Application()
    app.router.add_route("*", "/{path:.*}", server.answer)
    runner = web.AppRunner(app, shutdown_timeout=0.1, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    cluster = {"server": f"http://127.0.0.1:{runner.addresses[0][1]}"}
    config = {
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": "none"}}],
    }
    await asyncio.to_thread(kubeconfig.write_text, json.dumps(config))
    try:
        yield server
    finally:
        await runner.cleanup()
