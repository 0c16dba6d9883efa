from __future__ import annotations

import asyncio

import pytest

from dwcp_operator.cluster.metrics import OperatorMetrics
from dwcp_operator.kube.api import CLUSTER, ApiError
from dwcp_operator.kube.process.dispatcher import IDLE_ROUNDS_PER_S, IDLE_S_MIN, Dispatcher
from dwcp_operator.kube.process.health import AGE_S_MAX, Health
from support.kube.apiserver import serving
from support.kube.subjects import resource
from support.replica.wait import until


class Rounds:
    """A loop that records its calls and returns scripted results."""

    def __init__(self) -> None:
        self.created: list[str] = []
        self.asked: list[str] = []
        self.touched = self.closed = 0
        self.answers: list[float | Exception | None] = []
        self.hangs: asyncio.Event | None = None

    def make(self, namespace: str, name: str) -> Rounds:
        self.created.append(f"{namespace}/{name}")
        return self

    def touch(self) -> None:
        self.touched += 1

    async def close(self) -> None:
        self.closed += 1

    async def round(self) -> float | None:
        self.asked.append("round")
        if self.hangs is not None:
            await self.hangs.wait()
        answer = self.answers.pop(0) if self.answers else 60.0
        if isinstance(answer, Exception):
            raise answer
        return answer


async def run(rounds: Rounds, tasks: asyncio.TaskGroup) -> Dispatcher:
    return Dispatcher(tasks, rounds.make, OperatorMetrics())


def cancel_all() -> None:
    for task in asyncio.all_tasks() - {asyncio.current_task()}:
        task.cancel()


async def test_events_share_one_worker_and_make_it_read_everything() -> None:
    rounds = Rounds()
    async with asyncio.TaskGroup() as tasks:
        dispatcher = await run(rounds, tasks)
        for _ in range(5):
            dispatcher.wake("shop", "demo")
        await until(lambda: rounds.asked, what="a round")
        await asyncio.sleep(0)
        before = len(rounds.asked)
        dispatcher.wake("shop", "demo")
        await until(lambda: len(rounds.asked) > before, what="another round")
        assert rounds.created == ["shop/demo"]
        assert rounds.touched >= 1
        cancel_all()


async def test_the_loop_of_a_deleted_resource_is_closed_and_forgotten() -> None:
    rounds = Rounds()
    rounds.answers = [None, None]
    async with asyncio.TaskGroup() as tasks:
        dispatcher = await run(rounds, tasks)
        dispatcher.wake("shop", "demo")
    assert rounds.closed == len(rounds.asked) == 2
    assert not dispatcher._workers


async def test_health_fails_while_a_round_does_not_end() -> None:
    rounds, now = Rounds(), [1000.0]
    rounds.hangs = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        dispatcher = Dispatcher(tasks, rounds.make, OperatorMetrics(), lambda: now[0])
        dispatcher.wake("shop", "demo")
        await until(lambda: rounds.asked, what="a round")
        for age_s, well in ((AGE_S_MAX - 1, True), (AGE_S_MAX + 1, False)):
            now[0] = 1000.0 + age_s
            health = Health(leads=True, age_s=dispatcher.age_s(), contact_age_s=0.0)
            assert (health.problem() is None) == well
        rounds.hangs.set()
        now[0] += 1.0
        dispatcher._lister = now[0]
        await until(lambda: dispatcher.age_s() <= 1.0, what="the round's end")
        cancel_all()


async def test_a_deleted_resource_ends_its_worker_and_a_new_one_starts_fresh() -> None:
    rounds = Rounds()
    rounds.answers = [None, None]
    async with asyncio.TaskGroup() as tasks:
        dispatcher = await run(rounds, tasks)
        dispatcher.wake("shop", "demo")
        await until(lambda: len(rounds.asked) == 2, what="both looks")
        await until(lambda: not dispatcher._workers, what="the worker's end")
        dispatcher.wake("shop", "demo")
        await until(lambda: len(rounds.asked) == 3, what="a round for the new resource")
        cancel_all()


@pytest.mark.slow
async def test_a_failed_round_is_tried_again_with_everything_read() -> None:
    rounds = Rounds()
    rounds.answers = [ApiError("GET", 0, "NoAnswer", "away")]
    async with asyncio.TaskGroup() as tasks:
        dispatcher = await run(rounds, tasks)
        dispatcher.wake("shop", "demo")
        await until(lambda: len(rounds.asked) == 2, what="the second try")
        assert rounds.touched >= 1
        assert dispatcher.age_s() < 5
        cancel_all()


async def test_listing_finds_resources_whose_events_were_missed() -> None:
    rounds = Rounds()
    async with serving() as (server, api), asyncio.TaskGroup() as tasks:
        server.put("dwcpclusters", resource())
        dispatcher = await run(rounds, tasks)
        tasks.create_task(dispatcher.list_forever(api, CLUSTER, ()))
        await until(lambda: rounds.created == ["shop/demo"], what="the listed resource")
        cancel_all()


async def test_idle_rounds_are_spaced_out_when_there_are_many_clusters() -> None:
    """Pending work waits no longer than it would with a single cluster."""
    async with asyncio.TaskGroup() as tasks:
        dispatcher = await run(Rounds(), tasks)
        assert dispatcher._spread(IDLE_S_MIN) == IDLE_S_MIN
        for number in range(200):
            dispatcher.wake("shop", f"demo-{number}")
        assert dispatcher._spread(IDLE_S_MIN) == 200 / IDLE_ROUNDS_PER_S
        assert dispatcher._spread(0.25) == 0.25
        assert dispatcher._spread(60.0) == 60.0
        cancel_all()
