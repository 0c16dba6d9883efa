"""Which kind of backup an attempt takes, from which member, and when it gives up."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from msgspec.structs import replace

from dwcp.errors import BadCluster
from dwcp_maintenance.backups import attempt
from dwcp_maintenance.backups.chain_tip import TipFile
from dwcp_maintenance.backups.download import NotTakenError, make_permit
from dwcp_maintenance.backups.errors import BackupError
from dwcp_maintenance.backups.replay import Replay
from dwcp_protocol.cluster.backup import (
    BackupEnd,
    BackupEpochs,
    BackupOperations,
    BackupPart,
    ResultMark,
    framed,
    parts_of,
)
from dwcp_protocol.cluster.last_backup import LAST_BACKUP_FILE
from dwcp_protocol.messages.epoch_chain import RecordsPage
from dwcp_protocol.messages.operations import Command, PutRequest
from dwcp_protocol.messages.records import (
    EpochRecord,
    MachineSetting,
    Member,
    Settings,
    SignedGenesis,
    genesis_signing_bytes,
)
from dwcp_protocol.messages.sites import SiteMember, founding_record
from dwcp_protocol.trusted_history import TrustedHistory
from dwcp_runtime.files.client_directory import GENESIS_FILE
from support.backups.schedule import STORE_BYTES, Schedule, scheduled, serving_in_thread
from support.client.members import server_tls, signer
from support.replica.site_keys import NAMES, list_of, policy_of
from support.store import unsteady

pytestmark = pytest.mark.thorough


@pytest.fixture
def schedule(tmp_path: Path) -> Iterator[Schedule]:
    with scheduled(tmp_path) as schedule:
        yield schedule


def is_tested(row: dict[str, object]) -> bool:
    return "testedUpTo" not in row


def start_chain(schedule: Schedule) -> None:
    """After these two backups, the next one needs no test."""
    for _ in range(2):
        schedule.take(incremental=9)
        schedule.put()


def stored_parts(row: dict[str, str]) -> list[BackupPart]:
    return list(parts_of([Path(row["file"]).read_bytes()]))


def with_marks(marks: tuple[ResultMark, ...], parts: list[BackupPart]) -> list[BackupPart]:
    head, *rest = parts
    return [replace(head, results=marks), *rest]


def mark(content: bytes) -> ResultMark:
    return ResultMark(10**6, 0, content, 0, 0, is_full=False)


def test_a_chain_is_tested_at_its_start_and_at_its_end(schedule: Schedule) -> None:
    rows = []
    for _ in range(7):
        schedule.put()
        rows.append(schedule.take(incremental=4))
        assert rows[-1]["index"] == schedule.restore().origin.index == len(schedule.ledger.entries)
        assert "warning" not in rows[-1]
    assert list(map(is_tested, rows)) == [True, True, False, False, False, True, True]
    assert rows[4]["testedUpTo"] == Path(rows[1]["file"]).name
    assert schedule.numbers() == [[0, 1, 2, 3, 4, 5], [0, 1]]


@pytest.mark.parametrize("incremental", [0, 1])
def test_a_chain_ends_when_the_user_asks_for_shorter_chains(
    schedule: Schedule, incremental: int
) -> None:
    start_chain(schedule)
    if incremental:
        schedule.take(incremental=9)
    (before,) = schedule.numbers()
    schedule.take(incremental)
    schedule.take()
    assert schedule.numbers() == [[*before, len(before)], [0], [0]]


def test_only_the_newest_chain_is_continued(schedule: Schedule) -> None:
    schedule.take()
    schedule.take()
    rows = [schedule.take(incremental=2) for _ in range(3)]
    assert list(map(is_tested, rows)) == [True, False, True]
    assert schedule.numbers() == [[0], [0, 1, 2, 3], [0]]


def test_a_new_cluster_starts_its_own_chain(schedule: Schedule) -> None:
    start_chain(schedule)
    schedule.start_over(namespace="recovered")
    assert "warning" not in schedule.take(incremental=9)
    schedule.take(incremental=9)
    assert schedule.numbers() == [[0, 1], [0, 1]]


def test_each_edit_is_stored_once(schedule: Schedule) -> None:
    for text in ("a", "ab", "abc", "abcd"):
        schedule.set_notes(text, text, text, text)
        parts = stored_parts(schedule.take(incremental=9))
        (edits,) = [part for part in parts if isinstance(part, BackupOperations)]
        assert len(edits.operations) == 1
    assert schedule.restore().importer.documents.store.find("notes").get("body", "text") == "abcd"


def test_an_old_or_damaged_tip_or_a_new_epoch_only_causes_a_test(schedule: Schedule) -> None:
    start_chain(schedule)
    tip = schedule.folder / "test.tip"
    old = tip.read_bytes()
    schedule.take(incremental=9)
    for content in (old, old[:-1]):
        tip.write_bytes(content)
        assert is_tested(schedule.take(incremental=9))
    schedule.ledger.switch(has_entry=False)
    assert is_tested(schedule.take(incremental=9))
    schedule.put()
    assert schedule.take(incremental=9)["testedUpTo"].endswith(".0005.dwcpbackup")
    assert schedule.restore().revision == schedule.ledger.store.revision


def test_a_damaged_last_file_is_followed_by_a_full_backup(schedule: Schedule) -> None:
    start_chain(schedule)
    (newest,) = schedule.folder.glob("*.0001.*")
    newest.write_bytes(newest.read_bytes()[:-1])
    assert "has a gap at its end" in schedule.take(incremental=9)["warning"]
    assert schedule.numbers() == [[0, 1], [0]]


def test_a_missing_file_is_found_by_the_next_regular_test(schedule: Schedule) -> None:
    schedule.take()
    schedule.take()
    start_chain(schedule)
    (middle,) = schedule.folder.glob("*.0001.*")
    middle.unlink()
    assert not is_tested(schedule.take(incremental=9, keep=1))
    assert not schedule.removed, "an untested backup deletes nothing"
    schedule.clock.now_s += 6 * 3600
    assert "is missing" in schedule.take(incremental=9)["warning"]
    assert schedule.numbers() == [[0], [0, 2, 3], [0]]


def test_a_broken_chain_is_not_continued_when_its_tip_is_readable_again(schedule: Schedule) -> None:
    start_chain(schedule)
    (full,) = schedule.folder.glob("*Z.dwcpbackup")
    full.unlink()
    schedule.storage.unreadable = (".tip",)
    assert "is missing" in schedule.take(incremental=9)["warning"]
    schedule.storage.unreadable = ()
    schedule.take(incremental=9)
    assert schedule.numbers() == [[1], [0, 1]]


def test_a_failing_store_costs_no_older_backup(schedule: Schedule) -> None:
    start_chain(schedule)
    (old,) = schedule.catalog.chains()
    schedule.storage.unreadable = (".dwcpbackup",)
    with pytest.raises(OSError, match="busy"):
        schedule.take(incremental=9, keep=2)
    assert schedule.catalog.chains() == [old]
    for _ in range(3):
        schedule.storage.unreadable = (schedule.catalog.chains()[-1].last.name,)
        assert "has a gap" in schedule.take(incremental=9, keep=2)["warning"]
    assert schedule.catalog.chains()[0] == old


def test_a_tip_that_cannot_be_saved_is_a_warning_if_it_is_needed(schedule: Schedule) -> None:
    schedule.storage.unwritable = (".tip",)
    schedule.take(incremental=2)
    assert "must read its whole chain" in schedule.take(incremental=2)["warning"]
    assert "warning" not in schedule.take(incremental=2)


def test_a_warning_about_the_content_comes_first_and_is_repeated(schedule: Schedule) -> None:
    schedule.take(incremental=9)
    for sender in schedule.senders[:2]:
        sender.refuses = ("documents", "status")
    content, quorum = schedule.take(incremental=9)["warning"].split("; ")
    assert "from only 2 of 4 members" in content
    assert "too few members answered" in quorum
    assert schedule.asked == [2], "members that answer are tried first"
    for sender in schedule.senders:
        sender.refuses = ()
    assert is_tested(schedule.take(incremental=9))


def test_only_marks_that_a_second_member_confirms_are_stored(schedule: Schedule) -> None:
    """A false mark would make every restore of the chain fail."""
    start_chain(schedule)
    common = mark(b"common")
    for number, sender in enumerate(schedule.senders):
        sender.tamper = partial(with_marks, (common, mark(bytes([number]))))
    schedule.senders[1].refuses = ("backup",)
    head, *_ = stored_parts(schedule.take(incremental=9))
    assert head.results == (common,)
    assert schedule.asked == [0, 1, 2]

    for sender in schedule.senders[1:]:
        sender.refuses = ("backup",)
    head, *_ = stored_parts(schedule.take(incremental=9))
    assert head.results == ()


@pytest.mark.parametrize("earlier_backups", [0, 1, 2], ids=["full", "tested", "untested"])
def test_members_that_lag_fail_or_lie_are_skipped(schedule: Schedule, earlier_backups: int) -> None:
    for _ in range(earlier_backups):
        schedule.take(incremental=9)
    schedule.put()
    lagging, failing, lying, ahead = schedule.senders
    lagging.ledger = schedule.new_ledger()
    failing.refuses = ("backup",)
    lying.tamper = lambda parts: parts[:-1]
    ahead.ledger = schedule.new_ledger()
    for _ in range(2):
        ahead.ledger.write(PutRequest(b"key", b""))
    assert schedule.take(incremental=9)["index"] == len(ahead.ledger.entries)
    assert schedule.asked == [0, 1, 2, 3]


def test_the_error_says_what_was_wrong_with_each_member(schedule: Schedule) -> None:
    lagging, in_old_epoch, with_documents, failing = schedule.senders
    lagging.ledger = schedule.new_ledger()
    in_old_epoch.ledger = schedule.new_ledger()
    in_old_epoch.ledger.write(PutRequest(b"key", b""))
    schedule.put()
    schedule.ledger.switch(has_entry=False)
    schedule.ledger.directory(schedule.root)
    with_documents.tamper = lambda _parts: [*schedule.ledger.log()[:-1], BackupEnd(None)]
    failing.refuses = ("backup",)
    with pytest.raises(NotTakenError) as raised:
        schedule.take()
    assert "test-0: it lacks the entries after 2" in str(raised.value)
    assert "test-1: its log does not reach epoch 1" in str(raised.value)
    assert "test-2: it sent documents that were not requested" in str(raised.value)
    assert "test-3 answers 503" in str(raised.value)
    assert schedule.numbers() == []


@pytest.mark.parametrize("earlier_backups", [0, 1], ids=["full", "incremental"])
def test_a_download_may_be_twice_as_large_as_its_content(
    schedule: Schedule, monkeypatch: pytest.MonkeyPatch, earlier_backups: int
) -> None:
    monkeypatch.setattr(attempt, "OVERHEAD_BYTES_MAX", 100_000)
    for _ in range(earlier_backups):
        schedule.put(b"earlier", bytes(50_000))
        schedule.take(incremental=9)
    schedule.put(b"large", bytes(100_000))
    schedule.put()
    schedule.senders[0].tamper = partial(with_marks, (mark(bytes(220_000)),))
    schedule.senders[1].tamper = partial(with_marks, (mark(bytes(180_000)),))
    schedule.take(incremental=9)
    assert schedule.asked == [0, 1]


def test_a_chain_whose_log_is_gone_is_followed_by_a_full_backup(schedule: Schedule) -> None:
    start_chain(schedule)
    for sender in schedule.senders:
        sender.tamper = lambda parts: [] if isinstance(parts[0], BackupEpochs) else parts
    assert "gap at its end: no member sent" in schedule.take(incremental=9)["warning"]
    assert schedule.numbers() == [[0, 1], [0]]


@pytest.mark.parametrize(("timeout_s", "retries"), [(1, 0), (2.5, 2), (None, 3)])
def test_an_attempt_retries_each_second_until_its_time_is_up(
    schedule: Schedule, monkeypatch: pytest.MonkeyPatch, timeout_s: float | None, retries: int
) -> None:
    monkeypatch.setattr(attempt, "RETRIES_S_MAX", 4.0)
    for sender in schedule.senders:
        sender.refuses = ("documents",)
    with pytest.raises(NotTakenError, match=r"no member sent its documents.*503.*--volumes"):
        schedule.take(timeout_s=timeout_s)
    assert schedule.clock.pauses_s == [1] * retries


def test_a_cluster_that_is_down_is_reported_with_advice(schedule: Schedule) -> None:
    for sender in schedule.senders:
        sender.refuses = ("epochs",)
    with pytest.raises(BadCluster, match=r"cannot be reached.*--volumes"):
        schedule.take()


def test_other_servers_at_the_members_addresses_are_reported(tmp_path: Path) -> None:
    schedule = Schedule(tmp_path)
    tls, _ = server_tls(0)
    with serving_in_thread(web.Application(), ssl=tls) as stranger:
        schedule.urls = [str(stranger.make_url(""))] * 4
        schedule.start_over()
        with pytest.raises(BadCluster, match="no member answers"):
            schedule.take()


def test_a_pod_needs_only_a_permit(schedule: Schedule) -> None:
    (schedule.root / "admin.key").unlink()
    schedule.permit_file = schedule.root / "permit"
    permit = make_permit(schedule.genesis, signer("admin"))
    schedule.permit_file.write_bytes(permit)
    schedule.take()
    assert schedule.permits == {permit}
    assert not (schedule.root / LAST_BACKUP_FILE).exists()


def test_the_summary_and_the_consoles_note_describe_the_backup(schedule: Schedule) -> None:
    def send_slowly(parts: list[BackupPart]) -> list[BackupPart]:
        schedule.clock.sleep(2.1234)
        return parts

    (schedule.root / "status.json").touch()
    schedule.senders[0].tamper = send_slowly
    schedule.put()
    row = schedule.take(series="daily")
    file = schedule.folder / "test_daily-20270115T080002Z.dwcpbackup"
    assert row["file"] == str(file)
    assert row["seconds"] == 2.123
    note = json.loads((schedule.root / LAST_BACKUP_FILE).read_text())
    assert note == {"time": "2027-01-15T08:00:02Z", "revision": 2, "sizeBytes": file.stat().st_size}


def test_only_a_full_download_has_a_known_size(schedule: Schedule) -> None:
    for total_bytes in (STORE_BYTES, 0):
        schedule.take(incremental=9)
        totals = {report.task: report.total_bytes for report in schedule.reports}
        assert totals["downloading the backup from test-0"] == total_bytes


def test_a_mark_for_a_future_entry_cannot_spoil_later_backups(schedule: Schedule) -> None:
    """The test of the liar's own file does not reach that entry."""
    settings = Settings(machine=MachineSetting(unsteady.NAME, 1))
    schedule.start_over(encoded_settings=settings.encoded())
    schedule.take(incremental=9)
    false_mark = replace(mark(b"false"), index=3, place=3)
    schedule.senders[0].tamper = partial(with_marks, (false_mark,))
    schedule.take(incremental=9)
    schedule.ledger.write(Command(b"steady"))
    assert not is_tested(schedule.take(incremental=9))
    assert schedule.restore().origin.index == 3

    # A mark is still checked against the entries of its own file.
    *first, end = with_marks((false_mark,), schedule.ledger.log())
    joined = [*first, *schedule.ledger.after(3)[:-1], end]
    replay = Replay(TrustedHistory(schedule.ledger.hash))
    with pytest.raises(BackupError, match="other results"):
        replay.take("the backup", map(framed, joined))


def test_an_image_that_the_chain_lacks_is_not_noted_as_stored(schedule: Schedule) -> None:
    """Otherwise the member would leave that image out of all later backups."""
    schedule.set_notes("ab", "ab", "ab", "ab")
    (notes,) = schedule.senders[0].documents
    notes.collect(notes.heads)
    schedule.senders[1].documents = []
    start_chain(schedule)
    tip = TipFile(schedule.catalog, "test").load()
    noted = [list(tip.versions.get(member.identity, {})) for member in schedule.genesis.members]
    assert noted == [[], [], ["notes"], ["notes"]]


def test_a_site_asks_the_others_first_and_gets_data_only_from_its_own_member(
    tmp_path: Path,
) -> None:
    requests = []

    async def answer(request: web.Request) -> web.Response:
        if request.match_info["path"] == "epochs":
            return web.Response(body=msgspec.msgpack.encode(RecordsPage(())))
        requests.append((request.match_info["site"], request.match_info["path"]))
        return web.Response(status=503)

    app = web.Application()
    app.router.add_get("/{site}/dwcp/v1/{path:.*}", answer)
    tls, certificate = server_tls(0)
    schedule = Schedule(tmp_path)
    schedule.permit_file = tmp_path / "permit"
    with serving_in_thread(app, ssl=tls) as server:
        genesis = found_sites(tmp_path, str(server.make_url("/")), certificate)
        schedule.permit_file.write_bytes(make_permit(genesis, signer("stranger")))
        with pytest.raises(BadCluster, match="this site has no member"):
            schedule.take()
        schedule.permit_file.write_bytes(make_permit(genesis, signer("paris")))
        with pytest.raises(NotTakenError, match="no member sent its documents"):
            schedule.take()
    *earlier, last = requests
    assert last == ("paris", "backup/documents")
    assert {site for site, path in earlier if path == "backup/witness"} == set(NAMES) - {"paris"}
    assert {site for site, path in earlier if path == "status"} == set(NAMES)


def test_a_site_keeps_the_marks_of_its_only_member(tmp_path: Path) -> None:
    _, certificate = server_tls(0)
    found_sites(tmp_path, "https://127.0.0.1:1/", certificate)
    catalog = Schedule(tmp_path).catalog
    backup = attempt.Attempt(tmp_path, None, catalog, tmp_path, "", print, print)
    marks = (mark(b"result"),)
    assert backup._confirmed(marks, others=[], after=0) == marks  # noqa: SLF001


def found_sites(folder: Path, url: str, certificate: bytes) -> EpochRecord:
    """Write the genesis of four sites. Each member's URL ends with the name of its site."""
    policy = policy_of(NAMES)
    lists = []
    for site in NAMES:
        name = f"test-{site}-0"
        member = Member(name, signer(name).public_key, certificate, f"{site}:1", url + site)
        lists.append(list_of(policy, site, SiteMember(member, bytes(64))))
    genesis = founding_record("test", policy, lists)
    message = genesis_signing_bytes(genesis)
    signatures = tuple(signer(member.name).sign(message) for member in genesis.members)
    signed = SignedGenesis(genesis, bytes(64), signatures)
    (folder / GENESIS_FILE).write_bytes(msgspec.msgpack.encode(signed))
    return genesis


@pytest.mark.thorough
def test_a_new_epoch_causes_a_test_whether_its_hash_is_higher_or_lower(schedule: Schedule) -> None:
    start_chain(schedule)
    directions = set()
    while len(directions) < 2:
        old_hash = schedule.ledger.record.hash()
        schedule.ledger.switch(has_entry=False)
        directions.add(schedule.ledger.record.hash() > old_hash)
        assert is_tested(schedule.take(incremental=99))


def test_a_member_that_was_too_slow_is_not_asked_again(schedule: Schedule) -> None:
    def stall(parts: list[BackupPart]) -> list[BackupPart]:
        schedule.clock.sleep(120)
        return parts

    schedule.take(incremental=1)
    schedule.take(incremental=1)
    schedule.senders[0].tamper = stall
    schedule.take(incremental=1)  # a full backup, and then the end of the previous chain
    assert schedule.asked == [0, 1, 1]


@pytest.mark.parametrize("earlier_backups", [0, 1, 2])
def test_a_running_member_must_prove_its_log_final(
    schedule: Schedule, earlier_backups: int
) -> None:
    for _ in range(earlier_backups):
        schedule.take(incremental=9)
    schedule.put()
    schedule.senders[0].tamper = lambda parts: [*parts[:-1], schedule.ledger.prepared_end()]
    schedule.take(incremental=9)
    assert schedule.asked == [0, 1]
