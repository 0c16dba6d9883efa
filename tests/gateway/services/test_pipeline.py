"""A stream reads only a limited amount ahead, and leaves nothing running."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from dwcp_gateway.proto import rpc_pb2 as pb
from dwcp_gateway.services.pipeline import AHEAD_MAX, SMALL_BYTES_MAX, pipelined
from support.replica.wait import until


@pytest.mark.parametrize(("size_bytes", "ahead"), [(1, AHEAD_MAX), (SMALL_BYTES_MAX, 1)])
async def test_a_caller_that_takes_no_answers_is_not_read(size_bytes: int, ahead: int) -> None:
    started, before = [], asyncio.all_tasks()

    async def requests() -> AsyncIterator[pb.PutRequest]:
        for _ in range(2 * AHEAD_MAX):
            yield pb.PutRequest(key=bytes(size_bytes))

    async def start(request: pb.PutRequest) -> None:
        started.append(request)
        if len(started) > 1:
            await asyncio.Event().wait()

    answers = pipelined(requests(), start)
    await anext(answers)
    await until(lambda: len(started) >= ahead, what="the requests start")
    await answers.aclose()
    assert (len(started), asyncio.all_tasks()) == (ahead, before)
