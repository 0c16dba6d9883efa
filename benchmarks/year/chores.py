"""What happens to the cluster each night, each week and each month."""

import asyncio
import base64
import json
import shutil
import time
from collections import Counter, defaultdict
from math import inf
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

import dwcp
from dwcp_operator.local.processes import is_alive
from support.cli.local import Local
from support.rescue.bit_flips import BitFlips
from year.cluster import Cluster
from year.priorities import keep_priority_low
from year.programs import Fleet, reports_of

KEEP: Final = 7
IMPORTED_KEYS: Final = 1000
"""The audit trail has a 128th of its usual room, so this stands for 128,000 keys."""
EXPORTED_CLIENTS: Final = ("shop", "devices")


class Backup(NamedTuple):
    """A backup, and what it must contain. It may have later reports too."""

    file: Path
    keys: dict[bytes, tuple[bytes, int]]
    reports: Counter[str]


async def keys_of(client: dwcp.Client, revision: int = 0) -> dict[bytes, tuple[bytes, int]]:
    """Each key's value and last revision. Keys with a lease are left out, because they expire."""
    scan = client.scan(prefix="", revision=revision)
    return {found.key: (found.value, found.mod_revision) async for found in scan if not found.lease}


class Chores:
    """Each public method is one chore. `times_s` has the durations that must not grow."""

    def __init__(self, cluster: Cluster, admin: dwcp.Client, fleet: Fleet, random: Random) -> None:
        self.times_s: dict[str, list[tuple[int, float]]] = defaultdict(list)
        self.flipped: set[str] = set()
        self.members = set(cluster.members())
        self._cluster = cluster
        self._findings = cluster.findings
        self._admin = admin
        self._fleet = fleet
        self._random = random
        self._flips = BitFlips(cluster.local, admin, random)
        self._backup: Backup | None = None
        self._imported: dict[bytes, bytes] = {}
        self._is_import_archived = asyncio.Event()
        self._is_import_archived.set()
        self._yesterday_revision = 0
        self._admin_key = asyncio.Lock()
        """The handbook says that a backup may fail while the admin key is rotated."""

    def _note_time(self, what: str, began_s: float) -> None:
        self.times_s[what].append((self._findings.day, time.monotonic() - began_s))

    def _victim(self) -> str:
        """The leader half of the time, because its failure costs the most."""
        leader = self._cluster.status()["leader"]
        others = sorted(self.members - {self._cluster.veteran})
        if leader in others and self._random.random() < 0.5:
            return leader
        return self._random.choice(others)

    # --- each night ------------------------------------------------------------------------------

    async def back_up(self) -> None:
        options = ("--to", self._cluster.backups, f"--keep={KEEP}", "--output=json")
        async with self._admin_key:
            reports = self._fleet.reports.copy()
            imported = self._imported
            began_s = time.monotonic()
            taken = json.loads(await self._cluster.dwcp("backup create", *options))
            self._note_time("a backup", began_s)
        revision = int(taken["revision"])
        keys = await self._findings.call(
            "the administrator", lambda: keys_of(self._admin, revision)
        )
        if imported is self._imported:
            has_all = all(keys.get(key, [None])[0] == value for key, value in imported.items())
            self._findings.expect(has_all, "an imported key is lost")
        self._backup = Backup(Path(taken["file"]), keys, reports)
        kept = len(list(self._cluster.backups.glob("*.dwcpbackup")))
        self._findings.expect(kept <= KEEP, f"{kept} backups are kept instead of {KEEP}")

    async def archive(self) -> None:
        imported = self._imported
        began_s = time.monotonic()
        await self._cluster.dwcp("archive create", "--to", self._cluster.archive)
        self._note_time("a run of the archive", began_s)
        if imported is self._imported:
            self._is_import_archived.set()

    async def compact(self) -> None:
        """Keep one day of history."""
        revision = self._yesterday_revision
        found = await self._findings.call("the administrator", lambda: self._admin.range("any"))
        self._yesterday_revision = found.revision
        if revision:
            await self._findings.call("the administrator", lambda: self._admin.compact(revision))

    # --- each week -------------------------------------------------------------------------------

    async def replace_device(self) -> None:
        await self._fleet.replace_newest()
        firmware = f"firmware={self._findings.day}"
        await self._cluster.dwcp("doc edit", "wanted", "--set", firmware)

    async def restart_member(self) -> None:
        name = self._victim()
        old = self._cluster.process(name)
        old.terminate()
        await self._wait_for_restart(name, old.pid)
        self._note_time("a member's start", self._started_s(name))

    def _started_s(self, name: str) -> float:
        age_s = time.time() - self._cluster.process(name).create_time()
        return time.monotonic() - age_s

    async def _wait_for_restart(self, name: str, old_pid: int) -> None:
        def is_back() -> bool:
            has_new_process = self._cluster.members()[name]["pid"] != old_pid
            return has_new_process and self._cluster.is_healthy()

        await self._cluster.until(is_back, f"{name} is back")

    async def import_keys(self) -> None:
        """Load a new catalog, and delete the last one."""
        await self._is_import_archived.wait()  # chores can be late, but not two imports in a day
        prefix = b"catalog/%03d/" % self._findings.done["import_keys"]
        values = {
            b"%s%d" % (prefix, number): self._random.randbytes(200)
            for number in range(IMPORTED_KEYS)
        }
        rows = [
            {"key": base64.b64encode(key).decode(), "value": base64.b64encode(value).decode()}
            for key, value in values.items()
        ]
        file = self._cluster.folder / "catalog.json"
        file.write_text(json.dumps({"kvs": rows}))
        await self._cluster.dwcp("load", file)
        self._imported = values
        self._is_import_archived.clear()
        await self._findings.call(
            "the administrator", lambda: self._admin.delete("catalog/", prefix)
        )

    # --- each month ------------------------------------------------------------------------------

    async def export_clients(self) -> None:
        for name in EXPORTED_CLIENTS:
            await self._cluster.dwcp("admin client export", name, self._cluster.exported(name))

    async def rotate_keys(self) -> None:
        """Rotate the keys of all members and clients, and the admin key."""
        for name in sorted(self.members):
            await self._cluster.dwcp("admin rotate-key", name)
        for name in ("default", "web"):
            await self._cluster.dwcp("admin client rotate-key", name)
        await self._rotate_and_export("devices")
        self._findings.has_key_since_s["the shop"] = inf
        await self._rotate_and_export("shop")
        self._findings.has_key_since_s["the shop"] = time.monotonic()
        async with self._admin_key:
            await self._cluster.dwcp("admin rotate-admin-key")

    async def _rotate_and_export(self, name: str) -> None:
        await self._cluster.dwcp("admin client rotate-key", name)
        await self._cluster.dwcp("admin client export", name, self._cluster.exported(name))

    async def replace_member(self) -> None:
        name = self._victim()
        await self._cluster.dwcp("admin replace", name)
        await self._cluster.until(self._cluster.is_healthy, f"{name} is replaced")
        (new_name,) = self._cluster.members().keys() - self.members
        self.members ^= {name, new_name}

    async def flip_bit(self) -> None:
        name = self._victim()
        self.flipped.add(name)
        process = self._cluster.process(name)
        process.suspend()  # so that the record stays in its place
        try:
            await asyncio.to_thread(self._flips.flip, name, self._random)
        finally:
            process.resume()

    async def hang_member(self) -> None:
        name = self._victim()
        process = self._cluster.process(name)
        process.suspend()
        await self._cluster.until(lambda: not is_alive(process), f"{name} is killed")
        await self._wait_for_restart(name, process.pid)

    async def restore(self) -> None:
        """Start a second cluster from last night's backup, and compare it."""
        backup = self._backup
        assert backup is not None
        restored = Local(self._cluster.folder / "restored")
        options = ("--to", restored.root, "--gateway=off")
        lowering = asyncio.create_task(keep_priority_low(restored.root))
        try:
            await self._cluster.dwcp("backup restore", backup.file, *options)
            async with dwcp.Client.from_directory(restored.root) as client:
                keys = await keys_of(client)
                self._findings.expect(keys == backup.keys, "the restored keys differ")
                for name in backup.reports.keys() & self._fleet.reports.keys():
                    reports = await reports_of(client, name)
                    is_right = backup.reports[name] <= reports <= self._fleet.reports[name] + 1
                    self._findings.expect(is_right, f"the restored reports of {name} differ")
        finally:
            lowering.cancel()
            await self._cluster.dwcp("down", data=restored.root)
        shutil.rmtree(restored.root)
