"""The client learns new epoch records from any member that answers, however many hang."""

from __future__ import annotations

import asyncio

from client.test_watch_core import Watching
from dwcp.ask import as_answered
from dwcp.epoch_follower import EpochFollower
from dwcp.wire.epochs import CertifiedRecord
from dwcp.wire.records import Member
from replica.wait import in_loop, until


@in_loop
async def test_members_that_never_answer_delay_no_record() -> None:
    world = Watching()
    checker, members = world.checker, world.members.genesis.members
    shown: list[CertifiedRecord] = []
    asked: list[str] = []

    async def ask(member: Member, epoch: int) -> tuple[CertifiedRecord, ...]:
        asked.append(member.name)
        if member != members[-1]:
            await asyncio.Event().wait()
        return tuple(shown[epoch:])

    def learn(records: tuple[CertifiedRecord, ...]) -> None:
        assert checker.learn(records) is None

    follower = EpochFollower(checker, ask, learn)
    running = asyncio.create_task(follower.run())
    try:
        for epoch in (1, 2):
            shown.append(world.next_record(members))
            follower.heard_of(epoch)
            await until(lambda epoch=epoch: checker.epoch == epoch, what="the record", seconds=3)
        assert sorted(asked[:4]) == [member.name for member in members]
        assert set(asked[4:]) == {members[-1].name}, "who has not answered is not asked again"
    finally:
        running.cancel()
        await asyncio.wait([running])


@in_loop
async def test_what_is_still_asked_after_enough_answers_is_cancelled() -> None:
    ended = []

    async def ask(delay_s: float) -> float:
        try:
            await asyncio.sleep(delay_s)
        finally:
            ended.append(delay_s)
        return delay_s

    async with as_answered(map(ask, (60.0, 0.0, 61.0))) as answers:
        for answer in answers:
            assert await answer == 0
            break
    assert sorted(ended) == [0, 60, 61]
