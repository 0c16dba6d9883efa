"""A device restarts after each step of a random history, and shows what a plain dict shows.

Like an exported directory, the device starts with the genesis and its key, and no later record.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import msgspec
import pytest

from dwcp.directory import GENESIS_FILE
from dwcp.trusted_history import TrustedHistory
from dwcp.wire.documents.strategies import DocumentSettings
from dwcp.wire.rights import ClientRights
from dwcp_operator.backups.sources import Sources
from dwcp_replica.limits import NodeLimits
from support.backups.history import rows
from support.client.documents import Cluster, cluster
from support.replica.backups import from_backup
from support.wait import until

KEYS = ("a", "b", "c")


@dataclass
class Device:
    here: Cluster
    folder: Path
    random: Random
    expected: dict[str, int] = field(default_factory=lambda: {"runs": 0})

    async def edit_offline(self) -> None:
        """Start, edit and stop without giving the client a chance to connect."""
        async with self.here.client(1, self.folder) as client:
            doc = client.doc("state")
            removed, *written = self.random.sample(KEYS, len(KEYS))
            with doc.edit() as edit:
                edit.increment("runs")
                self.expected["runs"] += 1
                edit.remove(removed)
                self.expected.pop(removed, None)
                for key in written:
                    self.expected[key] = self.random.randrange(1000)
                    edit.set(key, self.expected[key])
            assert doc.view() == self.expected

    async def connect(self) -> None:
        async with self.here.client(1, self.folder) as client, self.here.client(0) as reader:
            await until(lambda: not client.unsent_documents(), what="safe edits", timeout_s=60)
            for doc in (client.doc("state"), reader.doc("state")):
                await doc.synced(60_000)
                assert doc.view() == self.expected

    async def see_new_epoch(self) -> None:
        prefixes = ("documents/", f"other/{self.random.random()}")
        await self.here.tasks.set_client(
            "client-1", rights=ClientRights(read=prefixes, write=prefixes)
        )
        await self.connect()

    async def see_compaction(self) -> None:
        async with self.here.client(1, self.folder) as client, self.here.client(0) as admin:
            doc = client.doc("state")
            before = doc.document.compactions
            await admin.set_document_settings(DocumentSettings(retention_s=1))
            await until(lambda: doc.document.compactions > before, what="an image", timeout_s=60)
            await admin.set_document_settings(DocumentSettings())


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("seed", range(2))
async def test_restarts_change_nothing(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    async with cluster(tmp_path / "old", limits=NodeLimits(frontier_check_s=0.1)) as old:
        device = Device(old, tmp_path / "device", random)
        steps = [device.edit_offline, device.connect, device.see_new_epoch, device.see_compaction]
        for step in random.sample(steps, len(steps)):
            await device.edit_offline()
            await step()
        await device.connect()

        (tmp_path / GENESIS_FILE).write_bytes(msgspec.msgpack.encode(old.tasks.genesis))
        old.tasks.operator.admin.save(tmp_path / "admin.key")
        (row,) = await asyncio.to_thread(rows, "create", "--data", tmp_path, "--to", tmp_path)
        await device.edit_offline()
        await device.connect()
    await device.edit_offline()

    backup = Sources(TrustedHistory(None), print).assemble([row["file"]], tmp_path / "backup")
    new = from_backup(tmp_path / "new", tmp_path / "backup", backup.origin)
    new.client = old.keys[0]
    new.operator.clients = old.keys
    async with new:
        await new.bootstrap()
        device.here = Cluster(new, new.genesis.record, old.keys)
        await device.edit_offline()
        device.expected["runs"] -= 1  # the old cluster confirmed one run after the backup
        await device.connect()
