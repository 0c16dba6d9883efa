"""Incremental backups that do not read their chain: their cost, and when the chain is tested."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from msgspec.structs import replace

from dwcp import Client
from dwcp.trusted_history import TrustedHistory
from dwcp_operator.backups.attempt import Attempt, BackupPolicy
from dwcp_operator.backups.catalog import Catalog
from dwcp_operator.backups.chain_tip import TEST_EVERY_S, TipFile
from dwcp_operator.backups.encryption import read_key
from dwcp_operator.backups.replay import Replay, Verified
from dwcp_operator.backups.storage import DirectoryStorage, StoredFile
from dwcp_runtime.wire.backup import ResultMark, parts_of
from support.backups.history import History
from support.client.documents import typed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

MOVED: ContextVar[list[int]] = ContextVar("moved")
"""The sizes of all that the current attempt has sent and received."""
LISTED_FILE_BYTES = 250
"""About the size of an entry in a listing of S3."""


def count(size_bytes: int) -> None:
    MOVED.get([]).append(size_bytes)


def counted(pieces: Iterator[bytes]) -> Iterator[bytes]:
    for piece in pieces:
        count(len(piece))
        yield piece


class CountingStorage(DirectoryStorage):
    unreadable: tuple[str, ...] = ()
    """Reading fails for the names with these endings."""

    def files(self) -> list[StoredFile]:
        files = super().files()
        count(len(files) * LISTED_FILE_BYTES)
        return files

    def read(self, name: str) -> Iterator[bytes]:
        if name.endswith(self.unreadable):
            raise OSError("the store is busy")
        return counted(super().read(name))

    def write(self, name: str, pieces: Iterator[bytes]) -> None:
        super().write(name, counted(pieces))


class CountingTls(ssl.SSLObject):
    def read(self, *arguments: Any) -> Any:
        result = super().read(*arguments)
        count(result if isinstance(result, int) else len(result))
        return result

    def write(self, data: Any) -> int:
        count(len(data))
        return super().write(data)


class Series:
    def __init__(self, cluster: History) -> None:
        self.cluster = cluster
        self.folder = cluster.root / "backups"
        self.folder.mkdir()
        self.catalog = Catalog(CountingStorage(self.folder), read_key(cluster.key))
        self.tip_file = TipFile(self.catalog, cluster.genesis.record.cluster)

    async def take(self, keep: int = 7) -> dict[str, Any]:
        """Write a key, and take a backup."""
        await self.cluster.write(1)
        return await asyncio.to_thread(self._run, keep)

    def _run(self, keep: int) -> dict[str, Any]:
        MOVED.set([])
        with TemporaryDirectory() as scratch:
            attempt = Attempt(self.cluster.root, None, self.catalog, Path(scratch), "", print)
            row = attempt.run(BackupPolicy(1439, keep, 0), 60)
        return row | {"moved": sum(MOVED.get())}

    async def take_until_untested(self) -> Path:
        rows = [await self.take() for _ in range(3)]
        assert "testedUpTo" in rows[-1]
        return Path(rows[-1]["file"])

    def restore(self) -> Verified:
        genesis = self.cluster.genesis.record
        replay = Replay(TrustedHistory(genesis.hash(), [genesis]))
        return replay.read(self.catalog, self.catalog.chains()[-1]).finish()


@pytest.fixture
async def series(tmp_path: Path) -> AsyncIterator[Series]:
    async with History(tmp_path) as cluster:
        await cluster.begin()
        yield Series(cluster)


async def test_the_200th_incremental_backup_moves_at_most_twice_the_bytes_of_the_second(
    series: Series, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ssl.SSLContext, "sslobject_class", CountingTls)
    rows = []
    async with Client.connect(series.cluster.genesis.record, series.cluster.client) as client:
        for _ in range(201):
            typed(client.doc("notes"), "x")
            await client.doc("notes").safe()
            rows.append(await series.take())
    moved = [row["moved"] for row in rows]
    print(f"bytes: second {moved[2]}, 200th {moved[200]}, mean {mean(moved):.0f}, max {max(moved)}")
    assert rows[200]["file"].endswith(".0200.dwcpbackup")
    assert moved[200] <= 2 * moved[2]
    tested = [number for number, row in enumerate(rows) if "testedUpTo" not in row]
    assert tested == [0, 1, 61, 121, 181]
    verified = series.restore()
    assert (verified.revision, verified.warning) == (1 + len(rows), "")
    assert verified.finding.is_proven
    assert verified.importer.documents.store.find("notes").get("body", "text") == "x" * len(rows)


async def test_a_broken_chain_is_followed_by_a_full_backup(series: Series) -> None:
    newest = await series.take_until_untested()
    newest.write_bytes(newest.read_bytes()[:-1])
    row = await series.take()
    assert "damaged" in row["warning"]
    assert row["file"].endswith("Z.dwcpbackup")

    await series.take_until_untested()
    series.catalog.storage.delete(series.catalog.chains()[-1].name(1))
    assert "testedUpTo" in await series.take(keep=1)
    assert len(series.catalog.chains()) == 2, "an untested backup deletes nothing"
    tip = series.tip_file.load()
    series.tip_file.save(replace(tip, tested_s=tip.tested_s - TEST_EVERY_S))
    row = await series.take()
    assert "is missing" in row["warning"]
    assert row["file"].endswith("Z.dwcpbackup")


async def test_an_old_or_damaged_tip_or_a_new_epoch_only_causes_a_test(series: Series) -> None:
    await series.take_until_untested()
    (path,) = series.folder.glob("*.tip")
    old = path.read_bytes()
    await series.take()
    for content in (old, old[:-1], b""):
        path.write_bytes(content)
        assert "revision" in await series.take()
    await series.cluster.change_client()
    assert "revision" in await series.take()
    assert (await series.take())["testedUpTo"].endswith(".0007.dwcpbackup")
    assert series.restore().revision == 1 + series.cluster.written


async def test_a_mark_that_only_one_member_has_is_not_stored(
    series: Series, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would make every restore of the chain fail."""
    await series.take_until_untested()
    common = ResultMark(10**6, 0, b"common", 0, 0, is_full=False)
    for name, member in series.cluster.running.items():
        marks = (common, replace(common, hash=name.encode()))
        monkeypatch.setattr(member, "results", lambda _after, marks=marks: marks)
    row = await series.take()
    head = next(parts_of(series.catalog.read(Path(row["file"]).name)))
    assert head.results == (common,)


async def test_a_broken_chain_is_not_continued_when_its_tip_is_readable_again(
    series: Series,
) -> None:
    await series.take_until_untested()
    storage = series.catalog.storage
    storage.delete(series.catalog.chains()[-1].name(1))
    storage.unreadable = (".tip",)
    assert "is missing" in (await series.take())["warning"]
    storage.unreadable = ()
    await series.take()
    assert series.restore().revision == 1 + series.cluster.written


async def test_a_failing_store_costs_no_older_backup(series: Series) -> None:
    await series.take_until_untested()
    storage = series.catalog.storage
    (old,) = series.catalog.chains()
    storage.unreadable = (".dwcpbackup",)
    with pytest.raises(OSError, match="busy"):
        await series.take(keep=2)
    assert series.catalog.chains() == [old]
    for _ in range(3):
        storage.unreadable = (series.catalog.chains()[-1].last.name,)
        assert "has a gap" in (await series.take(keep=2))["warning"]
    assert series.catalog.chains()[0] == old
