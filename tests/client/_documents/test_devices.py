"""Devices have identities of their own, and can change only their own documents."""

import asyncio
import time
from contextlib import aclosing
from pathlib import Path

import pytest

from dwcp import errors
from dwcp._connections import connection
from dwcp._documents.sync import synchronizer
from dwcp.crdt import OperationRefused
from dwcp_protocol.limits import Backoff
from dwcp_protocol.messages.constants import DEVICE_KEYS_MAX
from dwcp_protocol.messages.rights import ClientRights
from dwcp_runtime.identity import Ed25519Signer
from support.client.fleet import RIGHTS, count, fleet
from support.client.inside import synchronizer_of
from support.wait import until

pytestmark = pytest.mark.timeout(60)


@pytest.fixture
def quick_repeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """A device's first report waits for this timer. The other tests keep its default."""
    monkeypatch.setattr(synchronizer, "CHECK_S", 0.2)


@pytest.mark.usefixtures("quick_repeats")
async def test_a_device_reports_follows_orders_and_is_revoked(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump-1", "pump-2") as devices:
        wanted = devices.admin.doc("wanted")
        await wanted.synced()
        with wanted.edit() as edit:
            edit.set("firmware", "2")
        await wanted.safe()
        async with devices.device("pump-1") as pump, devices.device("pump-2") as other:
            assert pump.device == "pump-1"
            orders = pump.doc("wanted")
            await orders.synced()
            assert orders.view() == {"firmware": "2"}
            reported = pump.doc("reported/pump-1")
            count(reported)
            await reported.safe()
            assert await devices.read("pump-1") == {"reports": 1}
            first, second = await devices.enroller.list_devices()
            assert abs(first.seen_ms - time.time() * 1000) < 30_000
            assert second.seen_ms == 0

            assert await devices.enroller.revoke_device("pump-1")
            await until(
                lambda: (
                    not any(
                        member.device_grant("pump-1", first.key)
                        for member in devices.here.documents().values()
                    )
                ),
                what="all members have executed the revocation",
            )
            count(reported)
            await until(lambda: not any(pump.connected.values()), what="it is disconnected")
            with pytest.raises(errors.NotEnoughReplies, match="pump-1 was revoked"):
                await reported.safe(500)
            count(other.doc("reported/pump-2"))
            await other.doc("reported/pump-2").safe()
        assert await devices.read("pump-1") == {"reports": 1}
        assert [device.name for device in await devices.admin.list_devices()] == ["pump-2"]


@pytest.mark.thorough
async def test_a_device_is_refused_everything_else(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump-1", "pump-10") as devices:
        await devices.report("pump-10")
        async with devices.device("pump-1") as pump:
            for name in ("wanted", "reported/pump-10", "reported/pump-1/more"):
                with pytest.raises(OperationRefused, match="may write only 'reported/pump-1'"):
                    count(pump.doc(name))
            with pytest.raises(errors.Refused, match="may not read"):
                await pump.doc("reported/pump-10").synced()
            for call in (
                pump.get("key"),
                pump.delete_document("reported/pump-1"),
                pump.list_documents(),
                pump.enroll_devices({"pump-2": bytes(32)}),
            ):
                with pytest.raises(errors.Refused, match="pump-1 is a device"):
                    await call
            with pytest.raises(errors.Refused, match="pump-1 is a device"):
                pump.watch("key")


@pytest.mark.thorough
async def test_a_device_that_has_synced_knows_its_new_rights(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump") as devices:
        await devices.report("pump")
        rights = ClientRights(read=RIGHTS.read, write=("documents/new/{device}",))
        await devices.here.tasks.set_client(devices.client_name, rights=rights)
        async with devices.device("pump") as pump:
            await pump.doc("wanted").synced()
            count(pump.doc("new/pump"))
            await pump.doc("new/pump").safe()


@pytest.mark.thorough
async def test_a_wrong_key_does_not_get_in(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump-1", "pump-2") as devices:
        devices.write_directory("pump-1", devices.keys["pump-2"])
        async with devices.device("pump-1") as impostor:
            with pytest.raises(errors.Refused, match="not enrolled with this key"):
                await impostor.doc("wanted").synced(2000)


@pytest.mark.thorough
async def test_enrolling_takes_no_name_from_another_key_or_client(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump-1") as devices:
        key = devices.keys["pump-1"].public_key
        assert await devices.enroller.enroll_devices({"pump-1": key}) == []
        with pytest.raises(errors.Refused, match="pump-1 is enrolled already"):
            await devices.enroller.enroll_devices({"pump-2": key, "pump-1": bytes(32)})
        assert len(await devices.enroller.list_devices()) == 1
        with pytest.raises(errors.Refused, match="cannot enroll devices"):
            await devices.admin.enroll_devices({"pump-2": key})
        with pytest.raises(errors.Refused, match="is not valid"):
            await devices.enroller.enroll_devices({"a/b": key})

        other_name = devices.here.genesis.clients[0].name
        await devices.here.tasks.set_client(other_name, rights=RIGHTS)
        assert await devices.admin.list_devices() == []
        with pytest.raises(errors.Refused, match="the client that enrolled the device"):
            await devices.admin.revoke_device("pump-1")
        with pytest.raises(errors.Refused, match="pump-1 is enrolled already"):
            await devices.admin.enroll_devices({"pump-1": key})


@pytest.mark.thorough
async def test_a_device_outlasts_rotations_of_its_clients_key(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump") as devices:
        await devices.report("pump")
        for _ in range(3):
            new_key = Ed25519Signer.generate().public_key
            await devices.here.tasks.set_client(devices.client_name, key=new_key)
        await devices.report("pump")
        assert await devices.read("pump") == {"reports": 2}


@pytest.mark.thorough
async def test_a_device_that_has_missed_an_epoch_waits_for_no_timeout(tmp_path: Path) -> None:
    """The members' answers arrive before the record that confirms them."""
    async with fleet(tmp_path, "pump") as devices:
        await devices.report("pump")
        await devices.here.tasks.set_client(
            devices.client_name,
            rights=ClientRights(read=(*RIGHTS.read, "documents/news"), write=RIGHTS.write),
        )
        async with devices.device("pump") as pump:
            reported = pump.doc("reported/pump")
            synchronizer_of(reported).follow_ms = 600_000
            count(reported)
            await reported.safe()
        assert await devices.read("pump") == {"reports": 2}


@pytest.mark.thorough
async def test_a_running_device_does_not_back_off_after_such_a_rotation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "RECONNECT", Backoff(50, 3_600_000))
    async with fleet(tmp_path, "pump") as devices, devices.device("pump") as pump:
        reported = pump.doc("reported/pump")
        await reported.synced()
        new_key = Ed25519Signer.generate().public_key
        await devices.here.tasks.set_client(devices.client_name, key=new_key)
        count(reported)
        await reported.safe()


@pytest.mark.thorough
async def test_a_replaced_device_keeps_its_document_and_its_unsent_edits(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump") as devices:
        await devices.report("pump")
        async with devices.device("pump", via=()) as offline:
            count(offline.doc("reported/pump"))
        await devices.enroller.revoke_device("pump")
        await devices.enroll("pump")
        await devices.report("pump")
        assert await devices.read("pump") == {"reports": 3}


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_a_key_that_its_document_would_refuse_is_not_enrolled(tmp_path: Path) -> None:
    async with fleet(tmp_path) as devices:
        for _ in range(DEVICE_KEYS_MAX):
            await devices.enroll("pump")
            await devices.report("pump", documents_dir=None)
            await devices.enroller.revoke_device("pump")
        with pytest.raises(errors.Refused, match="reported/pump remembers 64 keys"):
            await devices.enroll("pump")
        await devices.admin.delete_document("reported/pump")
        await devices.enroll("pump")
        await devices.report("pump")


@pytest.mark.thorough
async def test_deleting_is_a_right_and_only_an_enrolled_device_starts_again(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump", "retired") as devices:
        await devices.report("pump")
        await devices.report("retired")
        writer = ClientRights(RIGHTS.read, (*RIGHTS.write, "documents/reported/"))
        await devices.here.tasks.set_client(devices.client_name, rights=writer)
        with pytest.raises(errors.Refused, match="'delete-documents/'"):
            await devices.enroller.delete_document("reported/pump")
        deleter = ClientRights(writer.read, (*writer.write, "delete-documents/"))
        await devices.here.tasks.set_client(devices.client_name, rights=deleter)
        with pytest.raises(errors.Refused, match="documents/wanted"):
            await devices.enroller.delete_document("wanted")
        await devices.enroller.revoke_device("retired")
        for name in ("pump", "retired"):
            assert await devices.enroller.delete_document(f"reported/{name}")

        await devices.report("pump", documents_dir=None)
        async with devices.device("retired", documents_dir=None) as retired:
            doc = retired.doc("reported/retired")
            count(doc)
            with pytest.raises(errors.NotEnoughReplies, match="was revoked"):
                await doc.safe(1500)
            doc.discard_unsent()
        assert (await devices.admin.list_documents()).names == ("reported/pump",)


@pytest.mark.thorough
async def test_conflicts_name_the_device_and_the_times(tmp_path: Path) -> None:
    async with fleet(tmp_path, "pump") as devices:
        await devices.report("pump")
        theirs = devices.admin.doc("reported/pump")
        await theirs.synced()
        async with devices.device("pump", via=()) as offline:
            count(offline.doc("reported/pump"), celsius=20)
        count(theirs, celsius=0)
        await devices.report("pump")
        await until(theirs.conflicts, what="the conflict")
        (conflict,) = theirs.conflicts()
        first, last = conflict.candidates
        assert (first.device, first.client, first.value) == ("pump", devices.client_name, 20)
        assert last.device == ""
        assert time.time() * 1000 - 30_000 < first.time_ms < last.time_ms


@pytest.mark.usefixtures("quick_repeats")
async def test_a_watch_follows_documents_as_they_come_and_go(tmp_path: Path) -> None:
    async with fleet(tmp_path, "early", "late") as devices:
        await devices.report("early")
        await devices.here.create("other")
        async with (
            aclosing(devices.admin.watch_documents("reported/")) as watch,
            asyncio.timeout(30),
        ):

            async def until_shown(name: str, view: object) -> None:
                async for change in watch:
                    assert change.name.startswith("reported/")
                    if (change.name, change.view) == (f"reported/{name}", view):
                        assert view is None or change.last_edit.device == name
                        return

            first = await anext(watch)
            assert (first.name, first.view) == ("reported/early", {"reports": 1})
            await devices.report("late")
            await until_shown("late", {"reports": 1})
            await devices.report("early")
            await until_shown("early", {"reports": 2})
            await devices.enroller.revoke_device("late")
            async with devices.here.client(0) as other:
                await other.delete_document("reported/late")
            await until_shown("late", None)
        with pytest.raises(errors.Refused, match="to read keys that begin with"):
            devices.enroller.watch_documents("reported/")


@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_a_dashboard_follows_five_thousand_documents(tmp_path: Path) -> None:
    names = [f"reported/{number}" for number in range(5000)]

    async def report(name: str) -> None:
        doc = devices.admin.doc(name)
        await doc.synced()
        count(doc)
        await doc.safe()
        doc.close()

    async def follow(wanted: list[str], reports: int) -> None:
        missing = set(wanted)
        while missing:
            change = await anext(changes)
            if change.view == {"reports": reports}:
                missing.discard(change.name)

    async with fleet(tmp_path) as devices, devices.here.client(0) as dashboard:
        for start in range(0, len(names), 100):
            await asyncio.gather(*map(report, names[start : start + 100]))
        changes = dashboard.watch_documents("reported/")
        async with aclosing(changes):
            await follow(names, 1)
            await asyncio.gather(*map(report, names[::100]))
            await follow(names[::100], 2)
