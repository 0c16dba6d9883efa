"""Decoding of header blocks, with the shortcut for references."""

from __future__ import annotations

import hpack
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dwcp_gateway.grpc import http2
from dwcp_gateway.grpc.http2_headers import header_fields
from support.gateway.raw_http2 import PUT, RANGE


def test_headers_with_a_new_deadline_in_each_call_are_decoded() -> None:
    """Each deadline moves the other fields in the table, until they drop out of it."""
    encoder, decoder = hpack.Encoder(), hpack.Decoder()
    for number in range(300):
        fields = {
            b":method": b"POST",
            b":path": (PUT if number % 7 else RANGE).encode(),
            b"content-type": b"application/grpc",
            b"grpc-timeout": b"%du" % (5_000_000 - number),
            b"token": b"user-%d" % (number % 3),
        }
        assert dict(header_fields(decoder, encoder.encode(list(fields.items())))) == fields


PIECES = st.one_of(
    st.sampled_from([b"\x82", b"\xbe", b"\xff", b"\x7e", b"\x7f", b"\x41", b"\x40", b"\x20"]),
    st.sampled_from([b"\x00", b"\x01a", b"\x81\x1f", b"\x7e\x01a", b"\xff\x00", b"\x7f\x00"]),
    st.binary(max_size=2),
)


@settings(max_examples=200, deadline=None)
@example(b"\x7e\x02a")  # a value that ends too early
@example(b"\x7e\x7f\x01" + bytes(128) + b"\xbe")  # a length of two bytes
@example(b"\x7f\x05\x81\x1f\xff\x01")
@given(st.lists(PIECES, max_size=6).map(b"".join))
def test_any_block_is_decoded_as_the_library_does(block: bytes) -> None:
    outcomes = []
    for decode in (header_fields, lambda decoder, block: decoder.decode(block, raw=True)):
        decoder = hpack.Decoder()
        for number in range(70):  # some indices then need two bytes
            decoder.header_table.add(b"n%d" % number, b"v")
        try:
            outcomes.append((decode(decoder, block), decoder.header_table.dynamic_entries))
        except hpack.HPACKError:
            outcomes.append(None)
    assert outcomes[0] == outcomes[1]


@pytest.mark.parametrize("block", [b"\xfe", b"\x82" * 60_000, b"\x82\x20"], ids=len)
def test_references_do_not_bypass_the_limits_for_headers(block: bytes) -> None:
    """An unknown index, too many fields, and a change of the table's size after a field."""
    with pytest.raises(hpack.HPACKError):
        header_fields(hpack.Decoder(http2.HEADERS_BYTES_MAX), block)
