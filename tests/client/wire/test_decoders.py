from __future__ import annotations

import subprocess
import sys

import msgspec
import pytest

from dwcp.wire.envelope import decode_batch, decode_body, decode_results
from dwcp.wire.members.peer import decode_message


@pytest.mark.parametrize("decode", [decode_batch, decode_body, decode_results, decode_message])
@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x91" * 100_000 + b"\xc0", b"\x00" * 40])
def test_garbage_raises_only_decode_error(decode, data: bytes) -> None:  # type: ignore[no-untyped-def]
    with pytest.raises(msgspec.DecodeError):
        decode(data)


def test_deep_nesting_in_an_unknown_field_raises_decode_error() -> None:
    """Unknown trailing fields are skipped, to a depth that must not matter."""
    deep = b"\x91" * 10_000_000 + b"\xc0"  # Python 3.14 goes on until the stack is full
    body = b"\x95\x01\x01\x00\x90" + deep
    with pytest.raises(msgspec.DecodeError):
        decode_body(body)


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
