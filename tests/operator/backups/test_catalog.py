"""Names, retention, encryption and interrupted writes, without a cluster."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from dwcp_operator.backups.catalog import Catalog
from dwcp_operator.backups.encryption import CHUNK_BYTES, HEAD_BYTES, SEALED_BYTES, decrypt, encrypt
from dwcp_operator.backups.errors import BackupError
from dwcp_operator.backups.storage import DAY_S, DirectoryStorage

KEY = bytes(range(32))
NOON_ON_THE_NINTH_S = 8.5 * DAY_S


def name(day: int, number: int = 0) -> str:
    increment = f".{number:04d}" if number else ""
    return f"demo-197001{day:02d}T000000Z{increment}.dwcpbackup"


@pytest.fixture
def catalog(tmp_path: Path) -> Catalog:
    """Chains for days 2, 4 and 8, a chain for day 6 without its full backup, and other files."""
    others = [name(6, 1), f"demo-{name(2)}", "demo-mine.dwcpbackup", f"{name(9)}.1.tmp"]
    for file in [name(day, number) for day in (2, 4, 8) for number in (0, 1)] + others:
        (tmp_path / file).touch()
    return Catalog(DirectoryStorage(tmp_path), KEY)


@pytest.mark.parametrize(
    ("keep", "days", "count"),
    [(1, 0, 7), (2, 0, 5), (3, 0, 2), (9, 0, 0), (1, 1, 2), (1, 5, 0), (1, 30, 0), (4, 1, 0)],
)
def test_retention_deletes_whole_chains_that_are_not_needed(
    catalog: Catalog, tmp_path: Path, keep: int, days: int, count: int
) -> None:
    (tmp_path / name(9)).touch()
    order = [name(2, 1), name(2), name(4, 1), name(4), name(6, 1), name(8, 1), name(8)]
    assert catalog.expired("demo", keep, days, NOON_ON_THE_NINTH_S) == order[:count]


@pytest.mark.thorough
@pytest.mark.parametrize("jump_days", [0, 1, 400, -1, -400])
@pytest.mark.parametrize("wrong_for", [pytest.param(1, marks=pytest.mark.slow), 3])
def test_a_clock_jump_neither_deletes_backups_early_nor_keeps_them_for_ever(
    tmp_path: Path, jump_days: int, wrong_for: int
) -> None:
    """A backup every six hours, kept for five days. The clock is wrong during some of them."""
    catalog = Catalog(DirectoryStorage(tmp_path), KEY)
    true_s = {}
    for number in range(90):
        now_s = (1000 + number / 4) * DAY_S
        is_clock_wrong = 30 <= number < 30 + wrong_for
        clock_s = now_s + jump_days * DAY_S if is_clock_wrong else now_s
        file = tmp_path / catalog.next_name("demo", clock_s)
        file.touch()
        os.utime(file, (clock_s, clock_s))
        true_s[file.name] = now_s
        for expired in catalog.expired("demo", 1, 5, clock_s):
            (tmp_path / expired).unlink()
            del true_s[expired]
            assert min(true_s.values()) <= now_s - 5 * DAY_S
    assert len(true_s) == 22


def test_a_new_backup_sorts_last_even_if_the_clock_goes_back(catalog: Catalog) -> None:
    assert catalog.next_name("demo", 8 * DAY_S) == name(9)
    assert catalog.next_name("demo", DAY_S) == "demo-19700108T000001Z.dwcpbackup"


def test_an_interrupted_write_leaves_nothing(catalog: Catalog, tmp_path: Path) -> None:
    before = catalog.chains()
    os.utime(tmp_path / f"{name(9)}.1.tmp", (1, 1))

    def pieces() -> Iterator[bytes]:
        yield bytes(100_000)
        assert catalog.chains() == before
        raise OSError("no space")

    with pytest.raises(OSError, match="no space"):
        catalog.storage.write(name(9), pieces())
    assert catalog.chains() == before
    assert not list(tmp_path.glob("*.tmp"))


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, 2 * CHUNK_BYTES + 1])
def test_data_of_any_size_is_decrypted_to_the_original(size: int) -> None:
    data = os.urandom(size)
    assert b"".join(decrypt(encrypt([data[:7], data[7:]], KEY), KEY)) == data


def test_any_change_to_encrypted_data_is_detected() -> None:
    head, first, second, last = encrypt([bytes(2 * CHUNK_BYTES)], KEY)
    whole = head + first + second + last
    changes = [head + second + first + last, head + first + last, whole + b"x"]
    for offset in (0, 10, 20, HEAD_BYTES, HEAD_BYTES + SEALED_BYTES, -len(last), -2):
        flipped = bytes([whole[offset] ^ 1])
        changes.append(whole[:offset])
        changes.append(whole[:offset] + flipped + whole[offset + 1 :])
    for changed in changes:
        with pytest.raises(BackupError):
            list(decrypt([changed], KEY))


@pytest.mark.parametrize("source", ["nightly.db", "."])
def test_an_etcd_snapshot_is_named(tmp_path: Path, source: str) -> None:
    (tmp_path / "nightly.db").write_bytes(bytes(16) + bytes.fromhex("edda0ced") + bytes(4076))
    with pytest.raises(BackupError, match="restore it with etcdutl"):
        Catalog.find(str(tmp_path / source), KEY)


def test_unplanned_full_backups_neither_push_out_earlier_days_nor_pile_up(tmp_path: Path) -> None:
    catalog = Catalog(DirectoryStorage(tmp_path), KEY)

    def take(*files: str) -> list[str]:
        for file in files:
            (tmp_path / file).touch()
        for expired in catalog.expired("demo", 3, 0, 9 * DAY_S, incremental=1):
            (tmp_path / expired).unlink()
        return [chain.name(0) for chain in catalog.chains()]

    planned = take(name(2), name(2, 1), name(3), name(3, 1), name(4))
    for _ in range(20):
        kept = take(catalog.next_name("demo", 3.5 * DAY_S))
    assert kept[:-3] == planned
    for day in (5, 6, 7):
        kept = take(name(day), name(day, 1))
    assert kept == [name(5), name(6), name(7)]
