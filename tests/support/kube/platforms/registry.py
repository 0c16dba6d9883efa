"""A container registry that demands a password, on the sandbox's own loopback address."""

from __future__ import annotations

import base64
import json
import tarfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from support.sandbox.cluster import Sandbox
from support.sandbox.host import network

USER = "puller"


class Registry(ThreadingHTTPServer):
    """Serves the image of an OCI archive under any name. `pulls` counts the accepted pulls."""

    def __init__(self, archive: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)  # containerd needs no TLS for this address
        self.host = f"127.0.0.1:{self.server_address[1]}"
        self.archive = archive
        self.password = "first"
        self.pulls = 0

    def read(self, name: str) -> bytes:
        with tarfile.open(self.archive) as files:
            file = files.extractfile(name)
            assert file is not None
            return file.read()


class _Handler(BaseHTTPRequestHandler):
    server: Registry

    def do_GET(self) -> None:
        self.wfile.write(self._answer())

    def do_HEAD(self) -> None:
        self._answer()

    def _answer(self) -> bytes:
        expected = base64.b64encode(f"{USER}:{self.server.password}".encode()).decode()
        if self.headers["Authorization"] != f"Basic {expected}":
            return self._start(401, {"WWW-Authenticate": 'Basic realm="test"'}, b"")
        (manifest,) = json.loads(self.server.read("index.json"))["manifests"]
        digest = self.path.rpartition("/")[2]
        if not digest.startswith("sha256:"):
            digest = manifest["digest"]
            self.server.pulls += 1
        kind = manifest["mediaType"] if "/manifests/" in self.path else "application/octet-stream"
        body = self.server.read(f"blobs/{digest.replace(':', '/')}")
        return self._start(200, {"Content-Type": kind, "Docker-Content-Digest": digest}, body)

    def _start(self, status: int, headers: dict[str, str], body: bytes) -> bytes:
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        return body


@contextmanager
def serving(sandbox: Sandbox, archive: Path) -> Iterator[Registry]:
    """Run a registry that all nodes can reach."""
    with network.inside(sandbox.layout, lambda: Registry(archive)) as registry:
        threading.Thread(target=registry.serve_forever, args=(0.05,)).start()
        try:
            yield registry
        finally:
            registry.shutdown()


def store_password(sandbox: Sandbox, registry: Registry, namespace: str, name: str) -> None:
    """Create or update a pull secret with the registry's current password."""
    secret = sandbox.kubectl(
        *("create", "secret", "docker-registry", name, f"--namespace={namespace}"),
        *(f"--docker-server={registry.host}", f"--docker-username={USER}"),
        *(f"--docker-password={registry.password}", "--dry-run=client", "--output=json"),
    )
    sandbox.apply(json.loads(secret))
