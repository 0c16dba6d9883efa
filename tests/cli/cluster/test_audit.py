"""`dwcp audit` shows exactly what happened, or refuses its source and shows nothing."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from dwcp.wire.epoch_chain import CertifiedRecord, PackedRecords
from dwcp.wire.operations import (
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
)
from dwcp.wire.records import Settings
from dwcp.wire.reports import LeaseVote
from dwcp.wire.rights import ALL_RIGHTS, NO_RIGHTS, ClientRights
from dwcp.wire.sites import Approval, SiteClient, SiteMember, Sites
from dwcp_cli import DWCP
from dwcp_console.maintenance import LAST_BACKUP_FILE
from dwcp_operator.backups import download
from dwcp_runtime.wire.backup import (
    BackupEnd,
    BackupEntries,
    BackupPart,
    BackupRecords,
    framed,
)
from support.backups.history import History
from support.backups.ledger import Ledger, audit, audited, save
from support.client.members import signer
from support.replica.site_keys import NAMES, list_of, policy_of
from support.store.sites import with_sites

GENESIS = ("--genesis", Ledger().hash.hex())


def put(key: bytes, **more: Any) -> PutRequest:
    return PutRequest(key, b"secret", **more)


def columns(rows: list[dict[str, Any]], *names: str) -> list[tuple[Any, ...]]:
    return [tuple(row.get(name) for name in names) for row in rows[1:]]


def with_records(head: BackupPart, *records: CertifiedRecord) -> BackupPart:
    return replace(head, records=PackedRecords.of(records))


def story() -> tuple[Ledger, list[list[BackupPart]]]:
    """A history, and its chain: a checkpoint and two incremental backups."""
    ledger = Ledger()
    ledger.write(put(b"a/1"), LeaseGrantRequest(60, 7), put(b"b/1", lease=7), user=b"eve")
    files = [ledger.checkpoint()]
    ledger.switch(encoded_settings=Settings(append_only=("a/",)).encoded())
    ledger.write(DeleteRangeRequest(b"a/", b"a0"), LeaseRevokeRequest(7), client="bob")
    files.append(ledger.after(3))
    ledger.switch(encoded_settings=Settings().encoded())
    ledger.write(DeleteRangeRequest(b"a/", b"a0"), client="bob")
    ledger.replace_members(1)
    clients = tuple(
        replace(client, rights=NO_RIGHTS) if client.name == "bob" else client
        for client in ledger.record.clients
    )
    ledger.switch(clients=clients)
    ledger.write(put(b"c/1"), client="bob")
    return ledger, [*files, ledger.after(5)]


def test_each_kind_of_backup_tells_the_same_story(tmp_path: Path) -> None:
    ledger, files = story()
    rows = audited(save(tmp_path / "chain", *files), *GENESIS)
    assert columns(rows, "revision", "client", "operation", "key", "outcome", "detail") == [
        (2, "ann", "put", "a/1", "ok", None),
        (2, "ann", "lease_grant", None, "ok", None),
        (3, "ann", "put", "b/1", "ok", None),
        (3, None, "settings", None, "ok", "with append-only 'a/'"),
        (3, "bob", "delete", "a/", "failed_precondition", None),
        (4, "bob", "lease_revoke", "b/1", "ok", None),
        (4, None, "settings", None, "ok", "without append-only 'a/'"),
        (5, "bob", "delete", "a/1", "ok", None),
        (5, None, "members", None, "ok", "with new-0; without test-0"),
        (5, None, "rights", None, "ok", "bob may do nothing"),
        (5, "bob", "put", "c/1", "permission_denied", None),
    ]
    assert (rows[1]["user"], rows[6]["owner"]) == ("eve", "ann")
    assert (rows[7]["time"], rows[7]["approvers"]) == ("2026-01-01T00:00:06.000Z", ["the admin"])
    assert rows[0]["changes"] == [{"after": 0, "upTo": 5}]
    assert audited(tmp_path, *ledger.directory(tmp_path))[0]["warnings"] == []
    assert audited(save(tmp_path / "log", ledger.log()), *GENESIS) == rows
    assert audited(save(tmp_path / "state", ledger.checkpoint()), *GENESIS) == rows
    assert audited(tmp_path, *GENESIS) == rows


def test_filters(tmp_path: Path) -> None:
    save(tmp_path / "chain", *story()[1])
    for options, revisions in {
        "--key a/1": [2, 3, 5],
        "--key a0": [],
        "--prefix a/2": [3],
        "--prefix b": [3, 4],
        "--prefix a --client bob": [3, 5],
        "--from-revision 4 --to-revision 4": [4, 4],
    }.items():
        rows = audited(tmp_path, *GENESIS, *options.split())[1:]
        assert [row["revision"] for row in rows] == revisions, options


def test_a_name_that_no_client_ever_had_is_an_error(tmp_path: Path) -> None:
    file = save(tmp_path / "chain", *story()[1])
    assert "one of: ann, app, bob" in audit(file, *GENESIS, "--client", "eve", code=2).stderr


def test_a_rule_from_the_genesis_has_a_row(tmp_path: Path) -> None:
    ledger = Ledger(encoded_settings=Settings(append_only=("a/",)).encoded())
    rows = audited(save(tmp_path / "log", ledger.log()), *ledger.directory(tmp_path))
    assert columns(rows, "epoch", "detail") == [(0, "with append-only 'a/'")]


def test_two_clusters_can_share_a_location(tmp_path: Path) -> None:
    old, new = Ledger(), Ledger(cluster="second")
    old.write(put(b"old"))
    new.write(put(b"new"))
    save(tmp_path / "old", old.log())
    file, data = save(tmp_path / "new", new.log()), new.directory(tmp_path)
    assert columns(audited(tmp_path, *GENESIS), "key") == [("old",)]
    rows = audited(tmp_path, *data)
    assert columns(rows, "key") == [("new",)]
    assert rows[0]["warnings"] == [f"skipped old: it has the genesis {old.hash.hex()}"]
    assert "is another cluster" in audit(tmp_path, *data, *GENESIS, code=1).stderr
    assert "belongs to the cluster" in audit(tmp_path, file, *GENESIS, code=1).stderr
    # A changed genesis does not pass for another cluster's.
    (tmp_path / "bad.dwcpbackup").write_bytes(file.read_bytes().replace(b"second", b"secund"))
    assert "bad.dwcpbackup" in audit(tmp_path, *data, code=1).stderr


def test_changes_of_sites_name_their_approvers(tmp_path: Path) -> None:
    ledger, policy = Ledger(), policy_of(NAMES)
    members = zip(NAMES, ledger.record.members, strict=True)
    first, *rest = (list_of(policy, site, SiteMember(one, bytes(64))) for site, one in members)
    reader = replace(first.clients[0], rights=ClientRights(read=("k/",)))
    limited = replace(first, clients=(reader, *first.clients[1:]))
    signed = {"policy": bytes(32), "current": bytes(32), "expires_ms": 0}
    approvals = tuple(Approval(site=site, **signed) for site in NAMES[:3])
    for sites in (
        Sites(policy, (first, *rest), approvals[:1]),
        Sites(policy, (limited, *rest), approvals[:1]),
        Sites(replace(policy_of(NAMES[:3]), version=2), (limited, *rest[:2]), approvals),
    ):
        clients = sites.record_fields()["clients"]
        ledger.switch(encoded_sites=msgspec.msgpack.encode(sites), clients=clients)
    ledger.write(put(b"k"))
    rows = audited(save(tmp_path / "log", ledger.log()), *GENESIS)
    assert columns(rows, "operation", "approvers")[:5] == [
        ("policy", ["the admin"]),
        ("clients", ["the admin"]),
        ("rights", ["the admin"]),
        ("rights", ["paris"]),
        ("policy", ["ohio", "paris", "tokyo"]),
    ]
    assert rows[4]["detail"] == "c0.paris may read the prefix 'k/'"
    assert rows[5]["detail"].startswith("version 2; without perth")


def test_a_gap_is_named_until_a_chain_closes_it(tmp_path: Path) -> None:
    ledger = Ledger()
    ledger.switch(encoded_settings=Settings(quota_bytes=2**20).encoded())
    ledger.write(put(b"k"))
    first = ledger.checkpoint()
    for _ in range(40):
        ledger.write(*[put(b"k" * 500)] * 3)
    save(tmp_path / "first", first)
    alone = audited(save(tmp_path / "second", ledger.checkpoint()), *GENESIS)
    assert columns(alone, "operation", "revision", "time")[0] == ("settings", None, None)
    summary, *rows = audited(tmp_path, *GENESIS)
    oldest = rows[2]["revision"]
    assert summary["changes"] == [{"after": 0, "upTo": 2}, {"after": oldest, "upTo": 122}]
    assert f"missing from revision 2 to {oldest}" in audit(tmp_path, *GENESIS).stderr
    save(tmp_path / "first", first, ledger.after(4))
    summary, *rows = audited(tmp_path, *ledger.directory(tmp_path))
    assert ([row["revision"] for row in rows], summary["warnings"]) == ([*range(1, 123)], [])


def test_a_site_that_hides_a_delete_with_a_flood_is_the_only_suspect(tmp_path: Path) -> None:
    ledger = Ledger()
    ann, bob = (
        [SiteClient(name, signer(name).public_key, bytes(64), ALL_RIGHTS)]
        for name in ("ann", "bob")
    )
    record = with_sites(ledger.record, names=("paris", "ohio"), paris=ann, ohio=bob)
    settings = Settings(quota_bytes=4 * 2**20).encoded()
    ledger.switch(encoded_sites=record.encoded_sites, encoded_settings=settings)
    ledger.write(put(b"shared/k"))
    ledger.write(DeleteRangeRequest(b"shared/k"), *[put(b"ohio/" * 2000)] * 20, client="bob")
    words = tmp_path, *GENESIS, "--key", "shared/k"
    save(tmp_path / "state", ledger.checkpoint())
    assert columns(audited(*words), "site", "operation") == [("paris", "put")]
    assert [line for line in audit(*words).stderr.splitlines() if "all changes by" in line] == [
        "Also verified: all changes by paris from the genesis up to revision 23."
    ]
    save(tmp_path / "log", ledger.log())
    assert columns(audited(*words), "site", "operation") == [("paris", "put"), ("ohio", "delete")]
    assert "all changes by" not in audit(*words).stderr


def test_keys_and_users_cannot_forge_lines_or_columns(tmp_path: Path) -> None:
    ledger = Ledger()
    texts = ("a\n9 b", "\r\x1b[2K", "\x85", "\u2028", "\u202e", "a  ok", "-", "'-'", "\\xff")
    for name in (names := [b"\xff", *map(str.encode, texts)]):
        ledger.write(put(name), user=name)
    file = save(tmp_path / "log", ledger.log())
    _, *lines = audit(file, *GENESIS).stdout.splitlines()
    assert len(lines) == len({line.partition(" put ")[2] for line in lines}) == len(names)
    assert all(map(str.isprintable, lines))
    assert lines[6].count("'a  ok'") == lines[7].count("'-'") == 2
    assert len(set(columns(audited(file, *GENESIS), "key"))) == len(names)


def test_a_bad_backup_is_refused_with_a_reason(tmp_path: Path) -> None:
    ledger, (full, second, third) = story()
    head, state, *rest = full
    epochs, entries, *documents, end = third

    def by_one(signed: Any) -> Any:
        return replace(signed, votes=signed.votes[:1])

    def last(*parts: BackupPart) -> list[list[BackupPart]]:
        return [full, second, [*parts[:-1], *documents, parts[-1]]]

    blamed = tuple((key, value.replace(b"ann", b"bob")) for key, value in state.pairs)
    other = tuple(replace(one, body=one.body.replace(b"a/", b"c/")) for one in entries.entries)
    records = epochs.records.unpacked()
    cases = {
        "not the one that was certified": [[head, BackupRecords(blamed, state.bounds), *rest]],
        "not what its header says": last(epochs, BackupEntries(other), end),
        "does not follow": [full, third],
        "cut short": [full, second, third[:-1]],
        "entry 7 is final": last(epochs, BackupEntries(entries.entries[:2]), end),
        "entry 10 is final": last(epochs, entries, BackupEnd(by_one(end.certificate))),
        "no quorum": [[replace(head, checkpoint=by_one(head.checkpoint)), state, *rest]],
        "fewer than a quorum": [[with_records(head, by_one(records[0])), *full[1:]]],
        "after 0 that is missing": [[with_records(head, *records[2:]), *full[1:]]],
    }
    good = save(tmp_path / "good", ledger.log())
    for number, (reason, files) in enumerate(cases.items()):
        bad = save(tmp_path / f"bad{number}", *files)
        assert reason in audit(good, bad, *GENESIS, code=1).stderr
    assert "belongs to the cluster" in audit(good, "--genesis", "00" * 32, code=1).stderr


@pytest.mark.parametrize("count", [20, pytest.param(500, marks=pytest.mark.slow)])
def test_a_mutated_backup_is_refused_or_gives_the_same_rows(tmp_path: Path, count: int) -> None:
    files, refused = story()[1], 0
    expected = audit(save(tmp_path / "chain", *files), *GENESIS).stdout
    paths = sorted(tmp_path.iterdir(), key=lambda path: (len(path.name), path))
    frames = [framed(part) for parts in files for part in parts]
    for seed in range(count):
        random = Random(seed)
        save(tmp_path / "chain", *files)
        mutated = list(map(framed, files[number := random.randrange(3)]))
        frame = mutated[place := random.choices(range(len(mutated)), map(len, mutated))[0]]
        at = random.randrange(len(frame))
        byte = random.choice((frame[at] ^ 1 << random.randrange(8), random.randrange(256)))
        if seed % 4:
            mutated[place] = frame[:at] + bytes((byte,)) + frame[at + 1 :]
        else:
            other = random.choice(frames)
            mutated[place] = random.choice((b"", frame[:at], other, frame + other))
        paths[number].write_bytes(b"".join(mutated))
        done = audit(tmp_path, *GENESIS, code=None)
        assert done.stdout == expected or done.stderr.startswith("Error: "), seed
        refused += done.exit_code
    assert refused > count / 2


def founded(client: str = "ann") -> tuple[Ledger, list[BackupPart]]:
    """All members are replaced after one write. Also returns the checkpoint of that write."""
    ledger = Ledger()
    ledger.write(put(b"k"), client=client)
    checkpoint = ledger.checkpoint()
    ledger.replace_members(4)
    ledger.write(put(b"later"))
    return ledger, checkpoint


def test_former_members_cannot_give_the_true_log_other_settings(tmp_path: Path) -> None:
    true, forged = Ledger(), Ledger()
    true.switch()
    true.write(put(b"k"), DeleteRangeRequest(b"k"))
    true.switch()
    true.switch(has_entry=False)  # no backup needs record 2, whose hash of record 1 would tell
    true.replace_members(4)
    true.write(put(b"later"))
    forged.switch(encoded_settings=Settings(append_only=("k",)).encoded())  # the delete would fail
    head, *rest = true.log()
    file = save(
        tmp_path / "log",
        [with_records(head, *forged.certified, *head.records.unpacked()[2:]), *rest],
    )
    assert "records are not valid" in audit(file, *GENESIS, code=1).stderr


def test_former_members_cannot_give_the_true_log_another_trust(tmp_path: Path) -> None:
    """With Crash trust, one member's vote would expire the lease, and hide bob's delete."""
    true, forged = Ledger(), Ledger()
    true.switch()
    forged.switch(trust="Crash")
    true.write(LeaseGrantRequest(60, 7), put(b"k", lease=7))
    true.vote(LeaseVote(1, 1, 0, expired=((1, 7),), halfway=()))
    true.write(DeleteRangeRequest(b"k"), client="bob")
    true.switch()
    true.switch(has_entry=False)
    true.replace_members(4)
    true.write(put(b"later"))
    head, *rest = true.log()
    del true.certified[:2]  # a client keeps only those that it needs
    file = save(tmp_path / "log", [with_records(head, *forged.certified, *true.certified), *rest])
    assert "records are not valid" in audit(file, *true.directory(tmp_path), code=1).stderr


def test_newer_records_expose_what_former_members_have_signed(tmp_path: Path) -> None:
    (true, _), (forged, checkpoint) = founded(), founded("bob")
    data, honest = true.directory(tmp_path), save(tmp_path / "true", true.log())
    assert audited(honest, *data)[0]["warnings"] == []
    assert "could have forged all of this" in audit(honest, *GENESIS).stderr
    file = save(tmp_path / "records", forged.log())
    assert "record of epoch 1 contradicts" in audit(file, *data, *GENESIS, code=1).stderr
    # This looks like any old backup, until another one has the same entry.
    file = save(tmp_path / "state", checkpoint)
    assert f"could have forged {file}" in audit(file, *data).stderr
    assert "in entry 3" in audit(file, honest, *data, code=1).stderr
    longer = Ledger()
    for _ in range(3):
        longer.write(put(b"k"), client="bob")
    file = save(tmp_path / "longer", longer.log())
    assert "epoch 0 had ended before entry 5" in audit(file, *data, code=1).stderr


@pytest.mark.slow
def test_a_reader_may_stop_early(tmp_path: Path) -> None:
    ledger = Ledger()
    for _ in range(20):
        ledger.write(*[put(b"k" * 1000)] * 10)
    command = [*DWCP, "audit", save(tmp_path / "log", ledger.log()), *ledger.directory(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout.readline().startswith(b"REVISION")
        process.stdout.close()
        assert process.stderr.read().splitlines()[-1].startswith(b"Only claims")


@pytest.mark.slow
async def test_a_running_cluster_agrees_with_its_backups_although_members_lie(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    honest, sent = download.Downloader.backup, []

    async def stale_then_changed(*arguments: Any, **options: Any) -> None:
        await honest(*arguments, **options)
        sent.append(arguments[2].read_bytes())
        lies = {2: sent[0], 3: sent[-1].replace(b"k001", b"k666")}
        arguments[2].write_bytes(lies.get(len(sent), sent[-1]))

    monkeypatch.setattr(download.Downloader, "backup", stale_then_changed)
    async with History(tmp_path) as cluster:
        await cluster.begin()
        await cluster.write(2)
        await cluster.change_client()
        await cluster.create(tmp_path)
        del sent[:-1]
        await cluster.write(12)
        (tmp_path / "status.json").touch()
        rows = await asyncio.to_thread(audited, "--data", tmp_path)
        assert len(sent) >= 4
        assert not (tmp_path / LAST_BACKUP_FILE).exists()
        await cluster.create(tmp_path, "--incremental", 1)
        (tmp_path / "admin.key").unlink()
        assert "admin.key" in (await asyncio.to_thread(audit, "--data", tmp_path, code=3)).stderr
    assert audited(tmp_path, *cluster.options) == rows
    assert (rows[3]["revision"], rows.pop(3)["detail"]) == (3, "with later")
    assert rows.pop(3)["detail"] == "later may do everything"
    assert columns(rows, "revision", "key") == [(n + 2, f"k{n:03d}") for n in range(15)]
