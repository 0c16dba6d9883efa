"""Listing keys straight from LMDB's pages gives the keys of a scan, and touches no large value."""

from __future__ import annotations

import mmap
from contextlib import closing
from pathlib import Path
from random import Random

import lmdb
import pytest

from dwcp_replica.durable.lmdb_file import DATA
from dwcp_replica.durable.lmdb_records import LmdbRecords

END = b"\xff"
KEYS = [b"key/%03d" % number for number in range(200)]


def random_key(dice: Random) -> bytes:
    (length,) = dice.choices((6, 7, 300, 510, 511, 1200), weights=(300, 300, 300, 3, 1, 1))
    return (b"%05d" % dice.randrange(3000)).ljust(length, b"\0")


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(3))
def test_the_keys_are_those_of_a_scan(tmp_path: Path, seed: int) -> None:
    dice = Random(seed)
    with closing(LmdbRecords(tmp_path)) as records:
        for index, puts in enumerate((0, 3, 2500, 10, 0, 10), 1):
            existing = [key for key, _ in records.scan(b"")]
            for key in existing[100:250] + existing[700::400]:
                records.remove(key)
            for _ in range(puts):
                records.set(random_key(dice), bytes(dice.choice((0, 1, 100, 3000))))
            records.seal(index)
            spans = [(b"", END), *((random_key(dice), random_key(dice)) for _ in range(3))]
            is_written = False
            while not is_written:
                for low, high in spans:
                    scanned = [key for key, _ in records.scan(low, high)]
                    assert list(records.keys(low, high)) == scanned
                is_written = records.write(index) is not None


def store_with_damage(directory: Path, marker: bytes) -> LmdbRecords:
    """Store large values, and overwrite the header of each page that contains `marker`."""
    with closing(LmdbRecords(directory)) as records:
        records.update(dict.fromkeys(KEYS, b"large value".ljust(records.page_bytes)))
        records.commit()
        page_bytes = records.page_bytes
    with (directory / DATA).open("r+b") as file, mmap.mmap(file.fileno(), 0) as data:
        for start in range(0, len(data), page_bytes):
            if marker in data[start : start + page_bytes]:
                data[start : start + 16] = b"\xff" * 16
    return LmdbRecords(directory)


def test_the_pages_of_large_values_are_not_read(tmp_path: Path) -> None:
    with closing(store_with_damage(tmp_path, b"large value")) as records:
        assert list(records.keys(b"", END)) == KEYS
        with pytest.raises(lmdb.Error):
            records.get(KEYS[0])


def test_a_damaged_leaf_is_an_error_of_the_database(tmp_path: Path) -> None:
    with closing(store_with_damage(tmp_path, KEYS[-1])) as records, pytest.raises(lmdb.Error):
        list(records.keys(b"", END))
