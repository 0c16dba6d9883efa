"""A recovery finds out what it must leave out, and one volume cannot make it leave out more."""

from __future__ import annotations

import signal
from itertools import count
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import pytest
from msgspec.structs import replace

from dwcp_maintenance.backups.errors import BackupError
from dwcp_maintenance.backups.pool.trial import Output
from dwcp_maintenance.backups.replay import Verified
from dwcp_maintenance.backups.sources import Sources
from dwcp_maintenance.backups.volumes import Volumes
from dwcp_protocol.machine import Moment
from dwcp_protocol.messages.operations import Command
from dwcp_replica.store.store import Store
from support.backups.disks import Cluster, log_loss
from support.store.machines import BANK_1, Bank

pytestmark = pytest.mark.thorough

FIRST = 3
SECOND = 6
"""The entries of the two commands. Two puts follow each."""
LAST = 8
REVISION = 5


class Stopped:
    def __init__(self, folder: Path) -> None:
        self.cluster = Cluster(machine=BANK_1)
        for amount in (b"1", b"2"):
            self.cluster.write(Command(amount))
            self.cluster.put("ab")
        self.disks = self.cluster.disks()
        self.output = Output(folder / "backup")

    def volumes(self, volume_count: int = 4, entry_s_max: float = 60, **options: Any) -> Volumes:
        folder = Path(mkdtemp(dir=self.output.file.parent))
        names = [str(disk.save(folder)) for disk in self.disks[:volume_count]]
        return Volumes(names, None, entry_s_max, "--until", print, **options)

    def recover(self, volume_count: int = 4, **options: Any) -> Verified:
        verified = self.volumes(volume_count, **options).recover(self.cluster.trusted, self.output)
        file = self.output.file
        sources = Sources(self.cluster.trusted, print)
        restored = sources.assemble([str(file)], file.with_name("restored"))
        assert restored.revision == verified.revision
        return verified

    def advice(self, **options: Any) -> str:
        """The error of a backup, which never chooses a cut itself."""
        with pytest.raises(BackupError) as raised:
            self.volumes(1, **options).write(self.cluster.trusted, self.output)
        return str(raised.value)

    def change_marks(self, member: int, first_index: int, **changes: object) -> None:
        marks = self.disks[member].marks
        for index, mark in marks.items():
            if index >= first_index:
                marks[index] = replace(mark, hash=bytes([member + 1]) * 16, **changes)


@pytest.fixture
def stopped(tmp_path: Path) -> Stopped:
    return Stopped(tmp_path)


def plant_bug(
    monkeypatch: pytest.MonkeyPatch, failing_index: int, error: type[Exception] = MemoryError
) -> None:
    apply = Store.apply

    def with_bug(store: Store, index: int, batch: object) -> object:
        if index == failing_index:
            raise error
        return apply(store, index, batch)

    monkeypatch.setattr(Store, "apply", with_bug)


def test_matching_results_lose_nothing_and_leave_no_timer(stopped: Stopped) -> None:
    assert log_loss(stopped.recover()) == f"writes-after={LAST}"
    assert signal.getitimer(signal.ITIMER_REAL) == (0, 0)


@pytest.mark.parametrize("volume_count", [2, 4])
def test_one_hostile_volume_cannot_force_a_loss(stopped: Stopped, volume_count: int) -> None:
    stopped.change_marks(0, FIRST)
    verified = stopped.recover(volume_count)
    assert verified.revision == REVISION
    assert log_loss(verified) == f"writes-after={LAST} disputed-entry={FIRST}"


@pytest.mark.parametrize("name", ["stranger", "member-1"])
def test_only_current_members_confirm_an_objection(stopped: Stopped, name: str) -> None:
    stopped.cluster.replace_members(2)
    stopped.disks = [stopped.cluster.disk(owner) for owner in ("member-2", name, "member-3")]
    stopped.change_marks(0, SECOND)
    stopped.change_marks(1, FIRST)
    verified = stopped.recover()
    assert verified.origin.commands_skipped_from is None
    assert f"the volume {name} has other results for entry {FIRST}" in verified.loss


def test_a_matching_volume_hides_nothing_and_a_hostile_one_adds_no_loss(stopped: Stopped) -> None:
    stopped.change_marks(0, SECOND)
    stopped.change_marks(1, FIRST)
    verified = stopped.recover(3)
    assert verified.origin.commands_skipped_from == SECOND
    assert verified.revision == REVISION
    assert f"stuck-entry={SECOND} commands-from={SECOND}" in verified.accepted_loss


def test_the_only_volume_is_believed_even_about_the_last_entry(stopped: Stopped) -> None:
    stopped.change_marks(0, LAST)
    assert stopped.recover(1).origin.commands_skipped_from == LAST


@pytest.mark.parametrize("machine_bytes", [2**40, 2**63 - 1, 2**64 - 1])
def test_a_hostile_volume_cannot_claim_that_the_store_was_full(
    stopped: Stopped, machine_bytes: int
) -> None:
    stopped.change_marks(0, SECOND, is_full=True, machine_bytes=machine_bytes)
    stopped.change_marks(1, SECOND)
    assert stopped.recover().revision == REVISION


@pytest.mark.parametrize(("full_count", "revision"), [(1, REVISION), (2, REVISION - 2)])
def test_only_a_majority_shows_that_writes_were_refused(
    stopped: Stopped, full_count: int, revision: int
) -> None:
    for member in range(full_count):
        stopped.change_marks(member, SECOND, is_full=True, machine_bytes=2**40)
    verified = stopped.recover(full_count + 1, skip_commands_from=SECOND)
    assert verified.revision == revision
    assert verified.accepted_loss.endswith(" disputed-writes=2")


@pytest.mark.parametrize("fees", [(0, 1), (1, 0)])
def test_results_that_change_between_replays_need_no_marks(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch, fees: tuple[int, int]
) -> None:
    stopped.disks[0].marks.clear()
    first_fee, later_fee = fees
    calls = count()
    monkeypatch.setattr(Bank, "fee", property(lambda _: later_fee if next(calls) else first_fee))
    verified = stopped.recover(1)
    assert verified.origin.commands_skipped_from == FIRST
    assert verified.revision == REVISION


def test_one_objection_is_enough_to_look_for_a_rare_difference(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch
) -> None:
    stopped.change_marks(0, FIRST)
    calls = count()
    monkeypatch.setattr(Bank, "fee", property(lambda _: int(next(calls) == 15)))
    assert stopped.recover(2).origin.commands_skipped_from == FIRST


def test_a_command_that_hangs_costs_no_keys(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply = Bank.apply

    def hang(bank: Bank, command: bytes, moment: Moment) -> bytes:
        if command == b"2":
            _, tick_s = signal.getitimer(signal.ITIMER_REAL)
            for _ in range(round(30 / tick_s)):
                signal.raise_signal(signal.SIGALRM)  # instead of waiting for the timer
        return apply(bank, command, moment)

    monkeypatch.setattr(Bank, "apply", hang)
    verified = stopped.recover(entry_s_max=30)
    assert verified.origin.commands_skipped_from == SECOND
    assert verified.revision == REVISION
    assert f"entry {SECOND} takes longer than 30 s" in verified.loss


def test_a_pause_of_the_process_is_not_a_stuck_entry(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply = Bank.apply

    def resume(bank: Bank, command: bytes, moment: Moment) -> bytes:
        _, tick_s = signal.getitimer(signal.ITIMER_REAL)
        if tick_s:
            signal.raise_signal(signal.SIGALRM)  # the signals of a stopped process arrive as one
        return apply(bank, command, moment)

    monkeypatch.setattr(Bank, "apply", resume)
    assert log_loss(stopped.recover()) == f"writes-after={LAST}"


def test_commands_are_left_out_from_the_first_that_fails_only_here(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch
) -> None:
    stopped.disks[0].marks.clear()
    monkeypatch.setattr(Bank, "fee", "not a number")
    assert stopped.advice().startswith(f"entry {FIRST} fails here, but may have succeeded")
    assert stopped.recover(1).origin.commands_skipped_from == FIRST


@pytest.mark.parametrize("error", [MemoryError, RecursionError, OverflowError])
def test_the_log_ends_before_an_entry_that_fails_without_commands(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    plant_bug(monkeypatch, SECOND, error)
    assert log_loss(stopped.recover(1)) == f"writes-after={SECOND - 1} stuck-entry={SECOND}"


def test_ending_the_log_early_keeps_earlier_commands_skipped(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant_bug(monkeypatch, SECOND)
    chosen = stopped.recover(1, skip_commands_from=FIRST)
    assert log_loss(chosen) == "writes-after=5 stuck-entry=6 commands-from=3"
    stopped.change_marks(0, FIRST)
    found = stopped.recover(1)
    assert log_loss(found) == "writes-after=5 stuck-entry=3 stuck-entry=6 commands-from=3"


@pytest.mark.parametrize(
    ("skipped_from", "option", "field"),
    [
        (None, "--skip-commands-from 6", "skipCommandsFrom to 6"),
        (7, "--skip-commands-from 6", "skipCommandsFrom to 6"),
        (6, "--until 5", "until to 5"),
        (5, "--until 5", "until to 5"),
    ],
)
def test_a_backup_proposes_the_smallest_cut(
    stopped: Stopped,
    monkeypatch: pytest.MonkeyPatch,
    skipped_from: int | None,
    option: str,
    field: str,
) -> None:
    plant_bug(monkeypatch, SECOND)
    assert stopped.advice(skip_commands_from=skipped_from).endswith(option)
    assert stopped.advice(skip_commands_from=skipped_from, is_for_resource=True).endswith(field)


@pytest.mark.parametrize(
    ("index", "option"),
    [(3, "--until 2"), (4, "--until 3"), (5, "--skip-commands-from 5")],
)
def test_commands_can_be_the_cause_only_in_an_epoch_with_a_machine(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch, index: int, option: str
) -> None:
    with_machine = stopped.cluster.record.encoded_settings
    stopped.cluster = Cluster("a")
    stopped.cluster.switch(encoded_settings=with_machine)
    stopped.cluster.put("b")
    stopped.disks = stopped.cluster.disks()
    plant_bug(monkeypatch, index)
    assert stopped.advice().endswith(option)


@pytest.mark.parametrize("name", ["stranger", "member-0"])
def test_only_a_current_member_can_leave_out_commands(stopped: Stopped, name: str) -> None:
    stopped.cluster.replace_members(1)
    stopped.disks = [stopped.cluster.disk(name)]
    assert "only a member's key" in stopped.advice(skip_commands_from=FIRST)


def test_missing_code_is_an_error_and_no_loss(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Bank, "versions", (2,))
    with pytest.raises(BackupError, match=f"version 1 of .* --skip-commands-from {FIRST},"):
        stopped.recover()


def test_damaged_documents_are_a_loss_even_if_the_log_names_none(stopped: Stopped) -> None:
    """A new document is only in these files at first."""
    volumes = stopped.volumes()
    for name in volumes.path:
        Path(name, "documents.db").write_bytes(b"damaged" * 1000)
    verified = volumes.recover(stopped.cluster.trusted, stopped.output)
    assert " damaged-documents=4" in verified.accepted_loss
