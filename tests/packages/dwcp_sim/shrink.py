"""Reduces a failing run: removes liars, faults and operations as long as the run still fails.

Each removal changes the order of all later events, so a smaller run may fail differently. It is
accepted if it breaks the same guarantee.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace

from dwcp_sim.campaign import attempt
from dwcp_sim.scenario import Scenario
from dwcp_sim.world.network import Link

TRIES_MAX = 200


def shrink(scenario: Scenario, what: str) -> tuple[Scenario, str]:
    """Return the smallest run found with the same kind of failure, and its failure."""
    kind = _kind(what)
    tries = 0
    smaller = True
    while smaller and tries < TRIES_MAX:
        smaller = False
        for candidate in _smaller(scenario):
            tries += 1
            result = attempt(candidate)
            if isinstance(result, str) and _kind(result) == kind:
                scenario = candidate
                what = result
                smaller = True
                break
            if tries >= TRIES_MAX:
                break
    return scenario, what


def _smaller(scenario: Scenario) -> Iterator[Scenario]:
    """All runs with one thing removed, the largest reductions first."""
    for operations in sorted({1, 2, scenario.operations // 2, scenario.operations - 1}):
        if 0 < operations < scenario.operations:
            yield replace(scenario, operations=operations)
    for member in scenario.liars:
        yield replace(scenario, liars={m: s for m, s in scenario.liars.items() if m != member})
    for at in range(len(scenario.faults)):
        yield replace(scenario, faults=scenario.faults[:at] + scenario.faults[at + 1 :])
    if scenario.network != Link() or scenario.uneven:
        yield calm(scenario)


def calm(scenario: Scenario) -> Scenario:
    """The same run with a reliable network."""
    return replace(scenario, network=Link(), uneven=False)


def _kind(what: str) -> str:
    """The kind of a failure: the text before the second colon, without numbers."""
    return re.sub(r"[0-9]+", "", ":".join(what.split(":", 2)[:2]))
