"""Data of an older format is refused with advice, even if its fields cannot be decoded."""

from __future__ import annotations

import msgspec
import pytest

from dwcp.wire.records import STATE_FORMAT, OlderFormatError, decode_genesis, start_hash
from dwcp_runtime.wire.backup import FORMAT, BackupDamagedError, parts_of

CLUSTER_ID = bytes(range(16))


def genesis_with_other_fields(state_format: int) -> bytes:
    return msgspec.msgpack.encode([[CLUSTER_ID, "other", start_hash(CLUSTER_ID, state_format)]])


def test_an_older_genesis_is_refused_with_advice_to_migrate() -> None:
    with pytest.raises(OlderFormatError, match="`dwcp migrate`"):
        decode_genesis(genesis_with_other_fields(STATE_FORMAT - 1))


@pytest.mark.parametrize(
    "data", [genesis_with_other_fields(STATE_FORMAT), b"", b"\x90", b"\x91\x90"]
)
def test_a_damaged_genesis_is_not_taken_for_an_older_one(data: bytes) -> None:
    with pytest.raises(msgspec.DecodeError) as refused:
        decode_genesis(data)
    assert not isinstance(refused.value, OlderFormatError)


@pytest.mark.parametrize(("number", "words"), [(FORMAT - 1, "`dwcp migrate`"), (FORMAT, "decoded")])
def test_only_an_older_backup_is_refused_with_advice_to_migrate(number: int, words: str) -> None:
    head = msgspec.msgpack.encode(["backup-head", number, "other fields"])
    with pytest.raises(BackupDamagedError, match=words):
        list(parts_of([len(head).to_bytes(4, "big") + head]))
