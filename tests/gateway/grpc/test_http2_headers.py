"""Header blocks: their limits, and the cache of decoded ones."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from dwcp.wire.codes import Code
from dwcp_gateway.grpc import http2
from dwcp_gateway.grpc.http2 import frame
from support.gateway.harness import Running, running
from support.gateway.raw_http2 import RANGE, RANGE_MESSAGE, raw_client

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway() -> AsyncIterator[Running]:
    async with running() as started:
        yield started


async def test_a_block_changes_its_meaning_with_the_table(gateway: Running) -> None:
    """Two calls add a path and a type to the table. The call after each only refers to them."""
    async with raw_client(gateway) as client:

        async def call(number: int, block: bytes) -> Code:
            client.send(
                frame(http2.HEADERS, http2.END_HEADERS, number, block),
                frame(http2.DATA, http2.END_STREAM, number, RANGE_MESSAGE),
            )
            return await client.status(number)

        post = b"\x83\x86"
        newest_two = post + b"\xbf\xbe"
        for number, (path, code) in enumerate(((RANGE, Code.OK), ("/no", Code.UNIMPLEMENTED))):
            added = b"\x44%c%b\x5f\x10application/grpc" % (len(path), path.encode())
            assert await call(4 * number + 1, post + added) == code
            assert await call(4 * number + 3, newest_two) == code


@pytest.mark.parametrize(
    "block", [b"\xfe", b"\x82" * 16_000, b"\x82\x20", b"\x7f" + b"\xff" * 9000], ids=len
)
async def test_an_invalid_block_closes_the_connection(gateway: Running, block: bytes) -> None:
    """An unknown index, too many fields, a late change of the table's size, an endless number."""
    async with raw_client(gateway) as client:
        client.send(frame(http2.HEADERS, http2.END_HEADERS, 1, block))
        assert await client.end() == http2.COMPRESSION_ERROR
