"""Which files `dwcp load` accepts, and that it reads them in bounded steps."""

from __future__ import annotations

import json
import tracemalloc
from io import BytesIO
from pathlib import Path

import pytest

from dwcp_cli.data import export_reader
from dwcp_cli.data.export_reader import BadExportError, ExportReader
from dwcp_protocol.messages.constants import MAX_KEY_BYTES
from dwcp_protocol.messages.operations import PutRequest
from dwcp_runtime.progress import Progress, ignore_progress

ENTRY = {"key": "YQ==", "value": "MQ=="}
PUT = PutRequest(b"a", b"1")
KEY_ONLY = {"key": "Yg=="}
ETCD_HEADER = {"cluster_id": 2**64 - 1, "member_id": 7, "revision": 3, "raft_term": 2}


def read(text: str) -> list[PutRequest]:
    return list(ExportReader(BytesIO(text.encode()), ignore_progress).puts())


@pytest.mark.parametrize(
    ("content", "puts"),
    [
        ({"kvs": [], "count": 0}, []),
        ({"kvs": [], "count": 9}, []),  # a filter has matched no key
        ({"header": ETCD_HEADER}, []),
        ({"count": 9, "kvs": [ENTRY], "more": False}, [PUT]),
        ({"kvs": [KEY_ONLY, ENTRY], "header": ETCD_HEADER}, [PutRequest(b"b", b""), PUT]),
        ({"kvs": [ENTRY | {"lease": "7"}], "count": "1"}, [PutRequest(b"a", b"1", 7)]),
    ],
)
def test_files_from_other_tools_are_read(content: object, puts: list[PutRequest]) -> None:
    assert read(json.dumps(content)) == puts


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ({}, "no list"),
        ([ENTRY], "expected '{' at byte 0"),
        ({"prev_kvs": [ENTRY]}, "unexpected field 'prev_kvs'"),
        ({"kvs": [ENTRY], "more": True}, "--limit"),
        ({"kvs": [ENTRY], "count": []}, "count"),
        ({"header": ETCD_HEADER, "count": 2}, "--count-only"),
        ({"header": ETCD_HEADER, "kvs": [KEY_ONLY]}, "--keys-only"),
        ({"kvs": [KEY_ONLY, ENTRY]}, "'b' has no value"),
        ({"kvs": [ENTRY, ENTRY | {"value": None}]}, "entry 2"),
        ({"kvs": [ENTRY | {"value": "not base64!!"}]}, "base64"),
        ({"kvs": [ENTRY | {"value": "\ud800"}]}, "entry 1"),
        ({"kvs": [ENTRY | {"key": ""}]}, "length"),
        ({"kvs": [ENTRY | {"key": "AAAA" * (MAX_KEY_BYTES // 3 + 1)}]}, "length"),
        ({"kvs": [ENTRY | {"lease": 2**63}]}, "lease"),
        ({"kvs": [ENTRY | {"ttl": 60}]}, "ttl"),
    ],
)
def test_incomplete_or_wrong_content_is_refused(content: object, message: str) -> None:
    with pytest.raises(BadExportError, match=message):
        read(json.dumps(content))


@pytest.mark.parametrize(
    "text",
    [
        '{"kvs": []} {"kvs": []}',
        '{"kvs": [], "kvs": []}',
        '{"kvs": [],}',
        "{[]: 1}",
        '{"kvs": [{"key": "YQ==", "key": "Yg==", "value": ""}]}',
        pytest.param('{"header": ' + "[" * 100_000, id="deep"),
    ],
)
def test_invalid_or_ambiguous_json_is_refused(text: str) -> None:
    with pytest.raises(BadExportError, match="at byte"):
        read(text)


def test_a_file_that_is_cut_off_anywhere_is_refused() -> None:
    text = json.dumps({"header": ETCD_HEADER, "kvs": [ENTRY, ENTRY], "count": 2})
    for length in range(len(text)):
        with pytest.raises(BadExportError):
            read(text[:length])


def test_an_entry_may_span_two_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export_reader, "ENTRY_BYTES_MAX", 64)
    text = json.dumps({"kvs": [ENTRY] * 5, "count": 12345}, indent=2)
    for spaces in range(200):
        assert read(" " * spaces + text + "\r\n" * spaces) == [PUT] * 5


def test_memory_does_not_grow_with_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export_reader, "ENTRY_BYTES_MAX", 10_000)
    data = json.dumps({"kvs": [ENTRY | {"value": "A" * 8000}] * 200}).encode()
    reader = ExportReader(BytesIO(data), ignore_progress)
    tracemalloc.start()
    try:
        count = sum(1 for _ in reader.puts())
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert count == 200
    assert peak_bytes < len(data) / 4


def test_a_file_that_changes_meanwhile_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "keys.json"
    size_bytes = path.write_text(json.dumps({"kvs": [ENTRY]}))
    reports: list[Progress] = []
    with path.open("rb") as file:
        puts = ExportReader(file, reports.append).puts()
        assert next(puts) == PUT
        assert reports == [Progress("reading", size_bytes - len("]}"), size_bytes)]
        path.write_text("{}")
        with pytest.raises(BadExportError, match="changed"):
            next(puts)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_the_error_names_a_byte_order_mark(encoding: str) -> None:
    file = BytesIO('{"kvs": []}'.encode(encoding))
    with pytest.raises(BadExportError, match="without a BOM"):
        list(ExportReader(file, ignore_progress).puts())
