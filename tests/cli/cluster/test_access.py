"""Client permissions, from the manifest through the log to the members' answers."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from dwcp import errors
from dwcp.client import Client
from dwcp.identity import Ed25519Signer
from dwcp.wire.operations import Access
from dwcp.wire.records import SignedGenesis
from support.cli.local import Local

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(240)]


WRITES = [{"client": "web", "read": ["web/"], "write": ["web/"]}]
READS = [{"client": "web", "read": ["web/"]}]


def manifest(path: Path, access: list[dict[str, Any]]) -> str:
    """Write the manifest as JSON, which is valid YAML."""
    tree = {
        "apiVersion": "dwcp.dev/v1alpha1",
        "kind": "DWCPCluster",
        "metadata": {"name": "demo"},
        "spec": {"clients": ["default", "web"], "access": access},
    }
    path.write_text(json.dumps(tree))
    return str(path)


def rights(local: Local) -> dict[str, str]:
    entries = json.loads((local.root / "status.json").read_bytes()).get("access", [])
    return {entry["client"]: entry["rights"] for entry in entries}


def client_of(local: Local, name: str) -> Client:
    path = local.root / ("client.key" if name == "default" else f"clients/{name}.key")
    genesis = msgspec.msgpack.decode(
        (local.root / "genesis.msgpack").read_bytes(), type=SignedGenesis
    )
    return Client.connect(genesis, Ed25519Signer.load(path))


async def attempt(local: Local, key: str) -> str:
    """Write as the client `web`, and return the outcome."""
    async with client_of(local, "web") as client:
        try:
            await client.put(key, "v")
        except errors.Refused as error:
            return str(error)
    return "written"


async def give_everything(local: Local) -> None:
    """Give `web` full access through the API, bypassing the manifest."""
    async with client_of(local, "default") as client:
        web = Ed25519Signer.load(local.root / "clients/web.key").public_key
        assert isinstance(await client.access(web), Access)
        await client.set_access(web, None)


async def test_clients_have_the_rights_that_the_manifest_gives_them(
    cluster: Local, tmp_path: Path
) -> None:
    cluster.ok("up", "-f", manifest(tmp_path / "m.yaml", WRITES), "--detach")
    cluster.wait("rights applied", lambda: "web" in rights(cluster))
    assert rights(cluster)["web"] == "read and write web/*"
    assert rights(cluster)["default"] == "everything"
    assert await attempt(cluster, "web/a") == "written"
    assert "permission denied" in await attempt(cluster, "other")

    cluster.here("up", "-f", manifest(tmp_path / "m.yaml", READS))
    cluster.wait("revoked", lambda: rights(cluster).get("web") == "read web/*")
    assert "permission denied" in await attempt(cluster, "web/a")

    await give_everything(cluster)
    assert await attempt(cluster, "other") == "written"
    cluster.here("down")
    cluster.ok("up", "--detach")
    async with asyncio.timeout(30):
        while "denied" not in await attempt(cluster, "other"):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
