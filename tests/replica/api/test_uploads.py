"""Unauthenticated peers can't fill a replica's memory with requests that they never finish."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dwcp_replica.api import problems
from replica.harness import Tasks
from replica.wait import in_loop

PIECE = bytes(400_000)


@in_loop
async def test_unfinished_uploads_are_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(problems, "UPLOADS_BYTES_MAX", 1_000_000)
    async with Tasks(tmp_path, 1) as cluster:
        (place,) = cluster.places
        await cluster.http.eventually(lambda: cluster.http.is_up(place), what="it is up")
        streams = []
        for _ in range(4):
            reader, writer = await asyncio.open_connection("127.0.0.1", place.client_port)
            head = "PUT /dwcp/v1/join HTTP/1.1\r\nHost: a\r\nContent-Length: 5000000\r\n\r\n"
            writer.write(head.encode() + PIECE)
            streams.append((reader, writer))
        answers = [asyncio.create_task(reader.readline()) for reader, _ in streams]
        done, waiting = await asyncio.wait(answers, timeout=20, return_when=asyncio.FIRST_COMPLETED)
        assert {task.result() for task in done} == {b"HTTP/1.1 503 Service Unavailable\r\n"}
        assert len(waiting) >= 2, "the others go on"
        for task in waiting:
            task.cancel()
        for _, writer in streams:
            writer.close()

        async def has_room() -> bool:
            code, _, _ = await cluster.http.call("PUT", f"{place.url}/dwcp/v1/join", PIECE)
            return code == 403  # only its token is missing

        await cluster.http.eventually(has_room, what="there is room again")
