"""Old backups are deleted, unless there is evidence that the history went back.

test_retention.py shows this with real members whose volumes go back to a snapshot.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from dwcp_maintenance.backups.errors import BackupError
from dwcp_maintenance.backups.storage import DAY_S
from dwcp_protocol.cluster.verified_history import HISTORY_FILE, VerifiedHistory
from dwcp_protocol.messages.operations import CompactionRequest, PutRequest
from dwcp_protocol.messages.records import start_hash
from support.backups.schedule import Schedule, scheduled

pytestmark = pytest.mark.thorough


@pytest.fixture
def schedule(tmp_path: Path) -> Iterator[Schedule]:
    with scheduled(tmp_path) as schedule:
        yield schedule


def forget(schedule: Schedule) -> None:
    """Overwrite the audit trail, and compact the history."""
    for _ in range(6):
        schedule.ledger.write(*[PutRequest(b"k" * 1000, b"")] * 50)
    schedule.ledger.write(CompactionRequest(schedule.ledger.store.revision))


def refusal(schedule: Schedule, **policy: int) -> str:
    with pytest.raises(BackupError, match="No backup was deleted") as raised:
        schedule.take(**policy)
    assert not schedule.removed
    return str(raised.value)


def set_alarm(schedule: Schedule, *, went_back: bool) -> None:
    history = VerifiedHistory(epoch=0, record_hash="", went_back=went_back)
    (schedule.root / HISTORY_FILE).write_bytes(msgspec.json.encode(history))


def test_a_chain_is_deleted_from_its_end_and_leaves_nothing(schedule: Schedule) -> None:
    schedule.put()
    full = schedule.take(incremental=1, keep=1)["file"]
    increment = schedule.take(incremental=1, keep=1)["file"]
    newest = Path(schedule.take(incremental=1, keep=1)["file"])
    assert schedule.removed == [increment.replace(".0001.", ".0002."), increment, full]
    assert set(schedule.folder.iterdir()) == {newest, newest.with_suffix(".lineage")}


def test_days_alone_also_delete_backups(schedule: Schedule) -> None:
    schedule.clock.now_s = 1000.0 * DAY_S
    files = []
    for _ in range(4):
        files.append(schedule.take(keep_days=1)["file"])
        schedule.clock.now_s += DAY_S
    assert schedule.removed == files[:1]


def test_a_backup_that_contradicts_the_newest_one_is_not_stored(schedule: Schedule) -> None:
    schedule.take()
    schedule.put(b"good")
    good = schedule.take()["file"]
    schedule.start_over()
    error = refusal(schedule, keep=9)
    assert "ends at entry 2, before entry 3" in error
    assert good in error
    schedule.put(b"bad")
    assert "it has another entry 3" in refusal(schedule, keep=9)
    schedule.put(b"bad")
    assert "other writes" in refusal(schedule, keep=9, incremental=9)
    assert schedule.numbers() == [[0], [0]]

    schedule.take()  # now the newest chain is from the wrong history too
    assert good in refusal(schedule, keep=1)
    assert "warning" not in schedule.take(keep=1, series="other")


@pytest.mark.parametrize(("holders", "is_lost"), [(2, False), (3, True), (4, True)])
def test_a_missing_edit_stops_backups_if_a_quorum_had_it(
    schedule: Schedule, holders: int, *, is_lost: bool
) -> None:
    schedule.set_notes(*["ab"] * holders, *["a"] * (4 - holders))
    first = schedule.take(keep=1)["file"]
    schedule.set_notes("a", "a", "a", "a")
    if is_lost:
        assert "lacks edits of the document 'notes'" in refusal(schedule, keep=1)
    else:
        schedule.take(keep=1)
        assert schedule.removed == [first]


def test_the_operators_alarm_protects_existing_backups(schedule: Schedule) -> None:
    set_alarm(schedule, went_back=True)
    assert "may lack writes" in schedule.take(keep=1)["warning"]
    assert "history went back" in refusal(schedule, keep=1)
    assert schedule.numbers() == [[0]]
    assert "may lack writes" in schedule.take()["warning"]
    set_alarm(schedule, went_back=False)
    assert "warning" not in schedule.take(keep=1)
    assert schedule.numbers() == [[0]]


def test_a_damaged_alarm_stops_only_a_schedule_that_deletes(schedule: Schedule) -> None:
    (schedule.root / HISTORY_FILE).write_text("{")
    assert "warning" not in schedule.take()
    with pytest.raises(BackupError, match="is damaged: delete it"):
        schedule.take(keep=1)


def test_backups_stay_if_the_wrong_history_has_erased_their_traces(schedule: Schedule) -> None:
    schedule.put(b"good")
    good = [Path(schedule.take()["file"]) for _ in range(3)]
    schedule.start_over()
    refusal(schedule, keep=1)
    forget(schedule)
    for _ in range(2):
        assert f"up to {good[-1].name} are kept" in schedule.take(keep=1)["warning"]
        assert all(file.exists() for file in good)
        assert len(schedule.numbers()) == 4


def test_a_backup_is_marked_long_before_it_expires(schedule: Schedule) -> None:
    schedule.put(b"good")
    good = Path(schedule.take()["file"])
    schedule.start_over()
    schedule.take()  # so the newest chain is from the wrong history too
    schedule.take(keep=9)
    forget(schedule)
    assert f"up to {good.name} are kept" in schedule.take(keep=1)["warning"]
    assert good.exists()
    assert len(schedule.numbers()) == 2


def test_members_without_a_quorum_are_no_evidence(schedule: Schedule) -> None:
    schedule.put(b"good")
    old = schedule.take(keep=1)["file"]
    schedule.start_over()  # they may only be lagging
    for sender in schedule.senders[2:]:
        sender.refuses = ("status",)
    refusal(schedule, keep=1)
    for sender in schedule.senders[2:]:
        sender.refuses = ()
    schedule.put(b"good")
    assert "warning" not in schedule.take(keep=1)
    assert schedule.removed == [old]


def test_a_busy_cluster_prunes_its_full_backups(schedule: Schedule) -> None:
    for _ in range(3):
        forget(schedule)
        assert "warning" not in schedule.take(keep=1)
        assert schedule.numbers() == [[0]]


def test_a_busy_cluster_prunes_its_incremental_backups(schedule: Schedule) -> None:
    for _ in range(5):
        forget(schedule)
        assert "warning" not in schedule.take(keep=2, incremental=1)
    assert schedule.numbers() == [[0, 1, 2], [0]]


def test_a_tested_backup_reads_its_chain_once(schedule: Schedule) -> None:
    full = Path(schedule.take()["file"])
    schedule.take(keep=1, incremental=9)
    checks = [report for report in schedule.reports if report.task == f"checking {full.stem}"]
    assert sum(report.done_bytes == report.total_bytes for report in checks) == 1


def test_writes_in_an_untested_backup_are_protected_too(schedule: Schedule) -> None:
    for _ in range(2):
        schedule.take(keep=1, incremental=9)
    schedule.put()
    untested = schedule.take(keep=1, incremental=9)["file"]
    schedule.start_over()
    assert untested in refusal(schedule, keep=1, incremental=9)


@pytest.mark.parametrize("added_bytes", [-1, 0, 1])
def test_a_chain_is_read_again_only_if_its_size_has_changed(
    schedule: Schedule, added_bytes: int
) -> None:
    old = Path(schedule.take(keep=1)["file"])
    old.write_bytes(bytes(old.stat().st_size + added_bytes))
    row = schedule.take(keep=1)
    if added_bytes:
        assert f"{old.name} cannot be compared with the new backup" in row["warning"]
    assert old.exists() == bool(added_bytes)


def test_backups_of_another_cluster_are_kept(schedule: Schedule) -> None:
    schedule.put()
    foreign = [Path(schedule.take(keep=9)["file"]) for _ in range(3)]
    schedule.start_over(namespace="recovered")
    own = schedule.take(keep=1)
    assert f"up to {foreign[-1].name} are from before a restore" in own["warning"]
    schedule.take(keep=1)
    assert schedule.removed == [own["file"]]


@pytest.mark.parametrize("cluster_id", [b"\x00" * 16, b"\xff" * 16])
def test_an_unreadable_backup_of_another_cluster_is_kept(
    schedule: Schedule, cluster_id: bytes
) -> None:
    foreign = Path(schedule.take(keep=1)["file"])
    schedule.storage.unreadable = (foreign.name,)
    schedule.start_over(cluster_id=cluster_id, start_hash=start_hash(cluster_id))
    assert "are kept" in schedule.take(keep=1)["warning"]
    assert foreign.exists()


def test_nothing_is_deleted_without_a_quorum(schedule: Schedule) -> None:
    for sender in schedule.senders[2:]:
        sender.refuses = ("status",)
    assert "old backups" not in schedule.take(keep=1)["warning"]
    assert "old backups are kept until a quorum answers" in schedule.take(keep=1)["warning"]
    assert not schedule.removed


def test_a_store_that_refuses_deletions_or_lineages_still_gets_backups(schedule: Schedule) -> None:
    schedule.storage.unwritable = (".lineage",)
    schedule.take(keep=1)
    assert "warning" not in schedule.take(keep=1)
    schedule.storage.undeletable = (".dwcpbackup", ".tip")
    assert schedule.take(keep=1)["warning"] == "old backups were not deleted: the store is busy"
    assert schedule.numbers() == [[0], [0]]
