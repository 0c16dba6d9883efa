"""Handing over to a better placed leader lowers latency and breaks nothing."""

from __future__ import annotations

from itertools import pairwise
from math import log2
from statistics import median

import pytest

from dwcp.wire.records import Protocol
from dwcp_replica.consensus.modes.predict import Costs, predict
from dwcp_sim.measurements.latency import wide_area
from dwcp_sim.measurements.leader_placement import FalseDistances, FixedSites, RandomDistances
from dwcp_sim.scenario import derive
from support.factor import FACTOR, scaled

RUNS = scaled(5)
CLIENT = "Frankfurt"


def predicted_ms(protocol: Protocol, sites: tuple[str, ...], leader: int) -> float:
    numbered = list(enumerate(sites))
    delays = [[0.0 if i == j else float(wide_area(a, b)) for j, b in numbered] for i, a in numbered]
    client_ms = [float(wide_area(CLIENT, site)) for site in sites]
    costs = Costs(persist_ms=1)
    answer_ms = predict(protocol, leader, delays, costs=costs, client_ms=client_ms).answer_ms
    assert answer_ms is not None, "there is a client"
    return answer_ms


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "sites", "way"),
    [
        ("pbft", ("Sydney", "Frankfurt", "Frankfurt", "Virginia"), [0, 1]),
        ("pbft", ("Sydney", "Singapore", "Frankfurt", "Frankfurt"), [0, 1, 2]),
        ("raft", ("Sydney", "Singapore", "Frankfurt", "Frankfurt"), [0, 2]),
    ],
)
def test_leadership_moves_to_the_member_with_the_lowest_latency(
    protocol: Protocol, sites: tuple[str, ...], way: list[int]
) -> None:
    """Latency matches the prediction before and after the hand-over, which is a short pause."""
    sim = FixedSites(protocol, sites, client=CLIENT, operations=60, think_ms=1000, wait_ms=15_000)
    sim.world.run(45_000, lambda: False)
    assert [move[0] for move in sim.moves] == way[:-1]
    assert sim.primary() == way[-1]
    first_ms = sim.moves[0][2]
    last_ms = sim.moves[-1][2]
    sim.stop_placing()
    sim.finish()
    calls = [call for call in sim.clients[0].calls[1:] if call.returned_ms is not None]
    took = [
        (c.invoked_ms, c.returned_ms, c.returned_ms - c.invoked_ms) for c in calls if c.returned_ms
    ]
    before = median(ms for _, until_ms, ms in took if until_ms < first_ms)
    after = median(ms for since_ms, _, ms in took if since_ms > last_ms + 2000)
    meant = [predicted_ms(protocol, sites, leader) for leader in (way[0], way[-1])]
    slowest = max(ms for _, _, ms in took)
    print(
        f"{protocol}, {', '.join(sites)}: {before:.0f} ms ({meant[0]:.0f} predicted), then "
        f"{after:.0f} ms ({meant[1]:.0f}); the slowest answer took {slowest} ms"
    )
    assert abs(before - meant[0]) <= 0.15 * before
    assert abs(after - meant[1]) <= 0.15 * after
    assert after < 0.8 * before
    assert slowest < before + 1000 * (len(way) - 1), "no time-out"


@pytest.mark.slow
def test_hand_overs_to_an_idle_liar_back_off() -> None:
    """Everyone always believes that member 1 should lead, but as leader it proposes nothing."""
    minutes = 8
    wait_ms = 15_000
    sim = FalseDistances(
        "pbft",
        (CLIENT,) * 4,
        client=CLIENT,
        operations=200,
        think_ms=2000,
        idle=frozenset({1}),
        wait_ms=wait_ms,
    )
    sim.world.run(minutes * 60_000, lambda: False)
    view = sim.hosts[0].core.status().view
    turns = sum(sim.genesis.primary(led) == 1 for led in range(1, view + 1))
    print(f"{minutes} minutes: {turns} turns of the liar in {view} views, {len(sim.moves)} moves")
    assert 2 <= turns <= 1 + log2(minutes * 60_000 / wait_ms)
    for member in (0, 2, 3):
        gave = [at_ms for who, _, at_ms in sim.moves if who == member]
        assert all(after - before >= wait_ms for before, after in pairwise(gave))
    calls = sim.clients[0].calls
    assert sum(call.returned_ms is not None for call in calls) >= 199, "nobody waits for long"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(RUNS))
def test_all_guarantees_hold_with_random_distances(seed: int) -> None:
    """With faults, liars, and leaders that hand over to random members."""
    print(f"replay: DWCP_TEST_FACTOR={FACTOR} pytest {__file__} -k 'random_distances and {seed}'")
    sim = RandomDistances(derive(seed))
    sim.run()
