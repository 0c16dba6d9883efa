"""Parsing etcd's JSON: valid and invalid messages."""

from __future__ import annotations

import pytest

from dwcp.gateway.json_mapping import BadMessageError, decode_first, json_of, message_of
from dwcp.gateway.proto import rpc_pb2 as pb


def test_a_message_may_be_written_in_several_ways() -> None:
    wanted = pb.RangeRequest(
        key=b"\xfb\xff",
        limit=5,
        sort_order=pb.RangeRequest.DESCEND,
        sort_target=pb.RangeRequest.MOD,
        min_mod_revision=2,
    )
    for found in (
        {
            "key": "+/8=",
            "limit": "5",
            "sort_order": "DESCEND",
            "sort_target": 3,
            "min_mod_revision": "2",
        },
        {
            "key": "-_8",
            "limit": 5,
            "sortOrder": 2,
            "sortTarget": "MOD",
            "minModRevision": 2.0,
            "revision": None,
            "unknown": {},
        },
    ):
        assert message_of(pb.RangeRequest, found) == wanted
    assert json_of(wanted)["limit"] == "5"


@pytest.mark.parametrize(
    "found",
    [
        {"key": 5},
        {"key": "Z"},
        {"limit": "x"},
        {"limit": 1.5},
        {"limit": True},
        {"limit": "9223372036854775808"},
        {"limit": 1e300},
        {"keys_only": 1},
    ],
)
def test_what_is_no_message_is_refused(found: dict[str, object]) -> None:
    with pytest.raises(BadMessageError, match="RangeRequest"):
        message_of(pb.RangeRequest, found)


def test_a_body_is_read_as_far_as_it_has_come() -> None:
    assert decode_first(b' {"a": 1}\n{"b": "\xc3\xa9"} {"c"') == ([{"a": 1}, {"b": "é"}], b'{"c"')
    assert decode_first(b'{"a": "\xc3') == ([], b'{"a": "\xc3')
    with pytest.raises(BadMessageError):
        decode_first(b"[] ")
