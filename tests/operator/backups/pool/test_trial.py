"""A recovery finds out what it must leave out, and one volume cannot make it leave out more."""

from __future__ import annotations

import shutil
import signal
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import pytest
import pytest_asyncio
from msgspec.structs import replace

from dwcp import Client
from dwcp.machine import Moment
from dwcp.trusted_history import TrustedHistory
from dwcp_operator.backups.errors import BackupError
from dwcp_operator.backups.replay import Verified
from dwcp_operator.backups.sources import Sources
from dwcp_replica.node.results_file import ResultsFile
from dwcp_replica.node.stopped_member import volumes_in
from dwcp_replica.store.store import Store
from support.replica.harness import PATIENT, Tasks
from support.store.machines import BANK_1, Bank
from support.wait import until

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Stopped:
    """The log has a command, a put, a second command, and a second put."""

    volumes: list[Path]
    genesis: bytes

    @property
    def commands(self) -> list[int]:
        first_indexes: dict[bytes, int] = {}
        for mark in ResultsFile(self.volumes[3]).read(0):
            if any(mark.hash):
                first_indexes.setdefault(mark.hash, mark.index)
        return list(first_indexes.values())

    def recover(self, volume_count: int = 4, entry_s_max: float = 60) -> Verified:
        sources = Sources(TrustedHistory(self.genesis), print, entry_s_max=entry_s_max)
        file = self.volumes[0].with_name("backup")
        names = [str(volume) for volume in self.volumes[:volume_count]]
        verified = sources.recover(names, [], file)
        restored = sources.assemble([str(file)], file.with_name("restored"))
        assert restored.revision == verified.revision
        return verified

    def change_marks(self, member: int, first_index: int, **changes: object) -> None:
        results = ResultsFile(self.volumes[member])
        for mark in results.read(first_index - 1):
            results.keep(replace(mark, hash=bytes([member + 1]) * 16, **changes))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def original(tmp_path_factory: pytest.TempPathFactory) -> Stopped:
    folder = tmp_path_factory.mktemp("original")
    async with Tasks(folder) as cluster:
        await cluster.bootstrap(replace(PATIENT, machine=BANK_1, checkpoint_interval=100))
        async with Client.connect(cluster.genesis.record, cluster.client) as client:
            for amount in (b"1", b"2"):
                await client.command(amount)
                await client.put(amount, "v")
        stores = [member.running.store for member in cluster.running.values()]
        await until(lambda: all(store.revision == 3 for store in stores), what="the last put")
        for place in reversed(cluster.places):
            await cluster.stop(place)
        return Stopped(volumes_in(folder), cluster.genesis.record.hash())


@pytest.fixture
def stopped(original: Stopped, tmp_path: Path) -> Stopped:
    for volume in original.volumes:
        shutil.copytree(volume, tmp_path / volume.name, ignore=shutil.ignore_patterns("spare"))
    return Stopped(volumes_in(tmp_path), original.genesis)


@pytest.mark.parametrize("volume_count", [2, 4])
def test_one_hostile_volume_cannot_force_a_loss(stopped: Stopped, volume_count: int) -> None:
    first, _ = stopped.commands
    stopped.change_marks(0, first)
    verified = stopped.recover(volume_count)
    assert verified.origin.commands_skipped_from is None
    assert verified.revision == 3
    assert f"disputed-entry={first}" in verified.accepted_loss


def test_a_matching_volume_hides_nothing_and_a_hostile_one_adds_no_loss(stopped: Stopped) -> None:
    first, second = stopped.commands
    stopped.change_marks(0, first)
    stopped.change_marks(1, second)
    stopped.change_marks(2, second)
    verified = stopped.recover()
    assert verified.origin.commands_skipped_from == second
    assert verified.revision == 3
    assert f"stuck-entry={second} commands-from={second}" in verified.accepted_loss


@pytest.mark.parametrize("machine_bytes", [2**40, 2**63 - 1, 2**64 - 1])
def test_a_hostile_volume_cannot_claim_that_the_store_was_full(
    stopped: Stopped, machine_bytes: int
) -> None:
    _, second = stopped.commands
    stopped.change_marks(0, second, is_full=True, machine_bytes=machine_bytes)
    stopped.change_marks(1, second)
    stopped.change_marks(2, second)
    assert stopped.recover().revision == 3


def test_results_that_change_between_replays_need_no_marks(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, _ = stopped.commands
    for volume in stopped.volumes:
        (volume / "results").unlink()
    fees = count()
    monkeypatch.setattr(Bank, "fee", property(lambda _: next(fees)))
    verified = stopped.recover()
    assert verified.origin.commands_skipped_from == first
    assert verified.revision == 3


def test_a_command_that_hangs_costs_no_keys(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply = Bank.apply

    def hang(bank: Bank, command: bytes, moment: Moment) -> bytes:
        while command == b"2":
            signal.pause()
        return apply(bank, command, moment)

    monkeypatch.setattr(Bank, "apply", hang)
    _, second = stopped.commands
    verified = stopped.recover(entry_s_max=1)
    assert verified.origin.commands_skipped_from == second
    assert verified.revision == 3
    assert f"entry {second} takes longer than 1 s" in verified.loss


def test_the_log_ends_before_an_entry_that_fails_without_commands(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, second = stopped.commands
    apply = Store.apply

    def with_bug(store: Store, index: int, batch: object) -> object:
        if index == second:
            raise MemoryError
        return apply(store, index, batch)

    monkeypatch.setattr(Store, "apply", with_bug)
    assert stopped.recover().accepted_loss == f"writes-after={second - 1} stuck-entry={second}"


def test_missing_code_is_an_error_and_no_loss(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Bank, "versions", (2,))
    with pytest.raises(BackupError, match="version 1 of"):
        stopped.recover()


def test_damaged_documents_are_a_loss_even_if_the_log_names_none(stopped: Stopped) -> None:
    """A new document is only in these files at first."""
    for volume in stopped.volumes:
        (volume / "documents.db").write_bytes(b"damaged" * 1000)
    assert " damaged-documents=4" in stopped.recover().accepted_loss
