"""A device restarts, is cloned, stays offline, and has a poor disk. It needs no help."""

import os
import random
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from dwcp import errors
from dwcp._client import DOCUMENTS_FILE
from dwcp._documents.doc import Doc
from dwcp._documents.sync.copies import COMBINE_EVERY
from dwcp._documents.sync.synchronizer import CHECK_S, FOLLOW_MS
from dwcp_protocol.crdt.replication.receipts import OUTBOX_MAX
from dwcp_protocol.messages.constants import AUTHOR_SESSIONS_MIN
from dwcp_replica.documents.compaction import DEVICE_SESSIONS_MAX
from dwcp_replica.limits import NodeLimits
from support.client.fleet import Fleet, count, fleet
from support.factor import FACTOR
from support.wait import until

pytestmark = [pytest.mark.timeout(120), pytest.mark.thorough]

EAGER = NodeLimits(frontier_check_s=0.2)
RUNS_PER_IMAGE = DEVICE_SESSIONS_MAX + 1


async def restart_until_compacted(devices: Fleet, times: int) -> None:
    for _ in range(times):
        before = min(copy.compactions for copy in devices.copies("pump"))
        for _ in range(RUNS_PER_IMAGE):
            await devices.report("pump")
        await until(
            lambda before=before: all(copy.compactions > before for copy in devices.copies("pump")),
            what="the document is compacted",
        )


async def count_offline(devices: Fleet, times: int, folder: Path | None = None) -> None:
    folder = folder or devices.folder("pump")
    async with devices.device("pump", via=(), documents_dir=folder) as offline:
        for celsius in range(times):
            count(offline.doc("reported/pump"), celsius)


@pytest.mark.slow
async def test_restarts_take_no_more_space_and_an_old_clone_loses_nothing(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump", limits=EAGER) as devices:
        await devices.report("pump")
        clone = shutil.copytree(devices.folder("pump"), tmp_path / "clone")
        await count_offline(devices, 5, clone)
        await restart_until_compacted(devices, 4)
        for copy in devices.copies("pump"):
            assert len(copy.graph.coverage.sessions) <= RUNS_PER_IMAGE + AUTHOR_SESSIONS_MIN + 1
            assert copy.graph.coverage.floors
        one_member = [devices.here.tasks.places[0].name]
        async with devices.device("pump", documents_dir=clone, via=one_member) as poorly_connected:
            with pytest.raises(errors.NotEnoughReplies):
                await poorly_connected.doc("reported/pump").safe(2 * FOLLOW_MS)
        await devices.report("pump", documents_dir=clone)
        assert await devices.read("pump") == {"reports": 4 * RUNS_PER_IMAGE + 7, "celsius": 4}


@pytest.mark.slow
async def test_a_device_that_reaches_too_few_members_is_told_how_many_it_needs(
    tmp_path: Path,
) -> None:
    async with fleet(tmp_path, "pump", limits=EAGER) as devices:
        await restart_until_compacted(devices, 1)
        names = [place.name for place in devices.here.tasks.places]
        async with devices.device("pump", documents_dir=None, via=names[:2]) as pump:
            with pytest.raises(errors.TimedOut, match="a device must reach 3 members"):
                await pump.doc("reported/pump").synced(2 * FOLLOW_MS)
        async with devices.device("pump", documents_dir=None, via=names[:3]) as pump:
            doc = pump.doc("reported/pump")
            await doc.synced()
            assert doc.view() == {"reports": RUNS_PER_IMAGE}


@pytest.mark.slow
async def test_a_silent_member_holds_up_only_the_first_compaction(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump", limits=EAGER) as devices:
        await restart_until_compacted(devices, 1)
        silent, *voters = (each.frontier_voter for each in devices.here.documents().values())
        silent.send_vote = lambda _document, _frontier: None
        await restart_until_compacted(devices, 2)
        assert any(voter._impatient_rounds for voter in voters)  # noqa: SLF001


@pytest.mark.slow
async def test_old_sessions_are_forgotten_as_soon_as_an_absent_member_is_back(
    tmp_path: Path,
) -> None:
    async with fleet(tmp_path, "pump", limits=EAGER) as devices:
        tasks = devices.here.tasks
        await restart_until_compacted(devices, 1)
        await tasks.stop(tasks.places[3])
        await restart_until_compacted(devices, 1)
        assert not any(copy.graph.coverage.floors for copy in devices.copies("pump"))
        tasks.start(tasks.places[3], token=False)
        await tasks.http.all_ready(tasks.places)
        await until(
            lambda: not any(member.misses_a_member for member in devices.members()),
            what="all members are connected",
        )
        await until(
            lambda: len({copy.compactions for copy in devices.copies("pump")}) == 1,
            what="all members have the newest image",
        )
        await restart_until_compacted(devices, 1)
        assert all(copy.graph.coverage.floors for copy in devices.copies("pump"))


@pytest.mark.slow
@pytest.mark.parametrize("runs", [1, 10])
async def test_a_long_outage_leaves_few_edits_to_send(tmp_path: Path, runs: int) -> None:
    reports = OUTBOX_MAX + 100 if runs == 1 else COMBINE_EVERY // 2
    async with fleet(tmp_path, "pump") as devices:
        await devices.report("pump")
        for _ in range(runs):
            await count_offline(devices, reports)
        async with devices.device("pump") as pump:
            doc = pump.doc("reported/pump")
            assert len(doc.unsent()) < COMBINE_EVERY
            await doc.safe()
        assert await devices.read("pump") == {"reports": runs * reports + 1, "celsius": reports - 1}


async def test_edits_that_were_sent_are_never_combined(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump") as devices:
        await count_offline(devices, 10)
        async with devices.device("pump") as pump:
            await pump.doc("reported/pump").safe()
            with closing(sqlite3.connect(devices.folder("pump") / DOCUMENTS_FILE)) as db:
                assert not db.execute("SELECT * FROM never_sent").fetchall()
        await count_offline(devices, COMBINE_EVERY)
        await devices.report("pump")
        assert (await devices.read("pump"))["reports"] == COMBINE_EVERY + 11


@contextmanager
def full_disk(doc: Doc) -> Iterator[None]:
    """Keep the device's file from growing."""
    db = doc._documents._file._db  # noqa: SLF001
    db.execute("PRAGMA max_page_count=1")
    yield
    db.execute("PRAGMA max_page_count=1000000")


async def test_a_device_with_a_full_disk_follows_orders_and_then_reports_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with fleet(tmp_path, "pump") as devices, devices.device("pump") as pump:
        wanted = devices.admin.doc("wanted")
        await wanted.synced()
        orders = pump.doc("wanted")
        reported = pump.doc("reported/pump")
        count(reported)
        await reported.safe()
        with full_disk(reported):
            with wanted.edit() as edit:
                edit.set("firmware", "2" * 200_000)
            await until(orders.view, what="the order arrives")
            await until(lambda: "new edits fail" in caplog.text, what="the device notices")
            with pytest.raises(errors.NotExecuted, match="no disk space"):
                count(reported)
        count(reported, celsius=1)
        await reported.safe()
        assert await devices.read("pump") == reported.view()


def flip_in_edit(file: Path, number: int) -> None:
    with closing(sqlite3.connect(file)) as db, db:
        query = "SELECT number, operation FROM operations ORDER BY number DESC LIMIT 1 OFFSET ?"
        row, data = db.execute(query, (number,)).fetchone()
        damaged = bytes((*data[:-1], data[-1] ^ 1))
        db.execute("UPDATE operations SET operation = ? WHERE number = ?", (damaged, row))


@pytest.mark.parametrize(("later_edits", "lost"), [(49, 1), (50, 0)])
async def test_a_flipped_bit_costs_at_most_its_own_edit(
    tmp_path: Path, later_edits: int, lost: int
) -> None:
    async with fleet(tmp_path, "pump") as devices:
        await devices.report("pump")
        await count_offline(devices, 50)
        flip_in_edit(devices.folder("pump") / DOCUMENTS_FILE, later_edits)
        async with devices.device("pump", via=()) as offline:
            assert offline.doc("reported/pump").status == "local"
        async with devices.device("pump") as pump:
            doc = pump.doc("reported/pump")
            await doc.safe()
            assert doc.view() == {"reports": 51 - lost, "celsius": 49}
        assert await devices.read("pump") == {"reports": 51 - lost, "celsius": 49}


@pytest.mark.slow
async def test_the_edits_after_a_lost_one_are_sent_although_the_members_come_late(
    tmp_path: Path,
) -> None:
    async with fleet(tmp_path, "pump") as devices:
        # The device has no earlier edit, whose receipts would delay its next repeat.
        count(devices.admin.doc("reported/pump"))
        await devices.admin.doc("reported/pump").safe()
        async with devices.device("pump") as pump:
            await pump.doc("reported/pump").synced()
        await count_offline(devices, 3)
        flip_in_edit(devices.folder("pump") / DOCUMENTS_FILE, 2)
        members = devices.here.tasks
        for place in members.places:
            await members.stop(place)
        async with devices.device("pump") as pump:
            doc = pump.doc("reported/pump")
            with pytest.raises(errors.NotEnoughReplies):
                await doc.safe(timeout_ms=int(2 * CHECK_S * 1000))
            for place in members.places:
                members.start(place, token=False)
            with pytest.raises(errors.Indeterminate, match="1 of its unsent edits may be lost"):
                await doc.safe()
        assert (await devices.read("pump"))["reports"] == 3


@pytest.mark.slow
@pytest.mark.parametrize("is_compacted", [False, True], ids=["whole history", "compacted"])
@pytest.mark.parametrize(
    "damage",
    [
        pytest.param("UPDATE documents SET incarnation = incarnation + 4", id="higher incarnation"),
        pytest.param("UPDATE documents SET incarnation = incarnation - 1", id="lower incarnation"),
        pytest.param("UPDATE documents SET name = 'reported/pumq'", id="name"),
    ],
)
async def test_damage_to_the_incarnation_loses_no_edit(
    tmp_path: Path, damage: str, is_compacted: bool
) -> None:
    async with fleet(tmp_path, "pump", limits=EAGER) as devices:
        await devices.here.create("older")  # so that a lower incarnation is not 0
        await devices.report("pump")
        if is_compacted:
            await restart_until_compacted(devices, 1)
        async with devices.device("pump") as pump:
            doc = pump.doc("reported/pump")
            await doc.synced()
            with doc.edit() as edit:
                edit.set("fault", "jammed")
            await doc.safe()
        reports = (await devices.read("pump"))["reports"]
        async with devices.device("pump", via=()) as offline:
            with offline.doc("reported/pump").edit() as edit:
                edit.remove("fault")
                edit.increment("reports")
        with closing(sqlite3.connect(devices.folder("pump") / DOCUMENTS_FILE)) as db, db:
            db.execute(damage)
        await count_offline(devices, 2)

        async with devices.device("pump") as pump:
            await pump.doc("reported/pump").safe()
        assert await devices.read("pump") == {"reports": reports + 3, "celsius": 1}


async def test_a_loss_is_reported_once(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump") as devices:
        await count_offline(devices, 3)
        flip_in_edit(devices.folder("pump") / DOCUMENTS_FILE, 1)
        async with devices.device("pump") as pump:
            doc = pump.doc("reported/pump")
            with pytest.raises(errors.Indeterminate, match="1 of its unsent edits may be lost"):
                await doc.safe()
            await doc.safe()
        assert (await devices.read("pump"))["reports"] == 2


@pytest.mark.thorough
async def test_a_file_without_edits_and_with_a_wrong_note_is_not_refused(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump") as devices:
        await devices.report("pump")
        with closing(sqlite3.connect(devices.folder("pump") / DOCUMENTS_FILE)) as db, db:
            db.execute("DELETE FROM operations")
            db.execute("UPDATE clusters SET genesis = ?", (bytes(32),))
        for _ in range(2):
            await count_offline(devices, 1)
        await devices.report("pump")
        assert (await devices.read("pump"))["reports"] == 4


@pytest.mark.slow
async def test_no_damage_stops_a_device_or_goes_unreported(tmp_path: Path) -> None:
    seed = int(os.environ.get("DWCP_SEED") or random.randrange(2**32))
    print(f"replay: DWCP_SEED={seed} .venv/bin/pytest {__file__} -k no_damage")
    chance = random.Random(seed)
    trials = [f"pump-{number}" for number in range(FACTOR * 12)]
    async with fleet(tmp_path, *trials) as devices:
        for number, name in enumerate(trials):
            await devices.report(name)
            async with devices.device(name, via=()) as offline:
                for _ in range(10):
                    count(offline.doc(f"reported/{name}"))
            file = devices.folder(name) / DOCUMENTS_FILE
            content = bytearray(file.read_bytes())
            if number % 4 == 0:
                del content[chance.randrange(len(content)) if number else 0 :]
            else:
                place = chance.choice([at for at, byte in enumerate(content) if byte])
                content[place] ^= 1 << chance.randrange(8)
            file.write_bytes(content)
            is_reported = True
            async with devices.device(name) as pump:
                doc = pump.doc(f"reported/{name}")
                count(doc)
                with suppress(errors.Indeterminate):
                    await doc.safe()
                    is_reported = False
            reports = (await devices.read(name))["reports"]
            assert reports == 12 or (is_reported and 2 <= reports < 12), name


async def test_offline_edits_become_safe_without_a_quorum(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump") as devices:
        await devices.report("pump")
        await count_offline(devices, 3)
        for place in devices.here.tasks.places[2:]:
            await devices.here.tasks.stop(place)
        await devices.report("pump")
