from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable

import msgspec
import pytest

from dwcp.wire.envelope import (
    Batch,
    Envelope,
    EnvelopeBody,
    decode_batch,
    decode_body,
    decode_results,
)
from dwcp.wire.members.peer import decode_message


@pytest.mark.parametrize("decode", [decode_batch, decode_body, decode_results, decode_message])
@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x91" * 100_000 + b"\xc0", b"\x00" * 40])
def test_garbage_raises_only_decode_error(decode, data: bytes) -> None:  # type: ignore[no-untyped-def]
    with pytest.raises(msgspec.DecodeError):
        decode(data)


@pytest.mark.parametrize("depth", [0, 900, 2000, 100_000])
@pytest.mark.parametrize(
    ("decode", "value"),
    [
        (decode_body, EnvelopeBody(1, 1, 0, ())),
        (decode_batch, Batch(0, (Envelope(bytes(32), b"request", bytes(64)),))),
    ],
)
def test_agreed_bytes_with_an_unknown_field_are_refused_at_any_depth(
    decode: Callable[[bytes], object], value: object, depth: int
) -> None:
    """Each version of Python can skip another depth, and members would disagree."""
    data = msgspec.msgpack.encode(value)
    assert decode(data) == value
    with pytest.raises(msgspec.DecodeError):
        decode(bytes([data[0] + 1]) + data[1:] + b"\x91" * depth + b"\xc0")


FIRST_USE = """
import sys
from concurrent.futures import ThreadPoolExecutor
from msgspec import defstruct, msgpack
from dwcp.wire.decoders import decoder_of

sys.setswitchinterval(1e-6)
with ThreadPoolExecutor(4) as pool:
    for _ in range(20):
        inner = [(f"f{n}", defstruct("Inner", [("x", "list[int]")])) for n in range(30)]
        data = msgpack.encode({name: {"x": [1]} for name, _ in inner})
        list(pool.map(decoder_of(defstruct("Outer", inner)), [data] * 4))
"""


def test_threads_may_use_a_new_decoder_at_the_same_time() -> None:
    """Runs in a separate process, because the bug causes a segmentation fault."""
    assert subprocess.call([sys.executable, "-c", FIRST_USE], timeout=60) == 0
