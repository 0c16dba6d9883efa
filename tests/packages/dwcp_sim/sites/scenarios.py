"""Adds sites to the scenario of a seed."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import Final, get_args

from dwcp.wire.constants import CLUSTER_VERSION
from dwcp.wire.records import Protocol
from dwcp_sim import scenario as plan
from dwcp_sim.liars.clock_lies import FAST_CLOCK
from dwcp_sim.scenario import Fault, Install, Scenario, SiteAction, SiteChange, SitePlan
from dwcp_sim.sites.hostile import ATTACKS, ORDERS_ONLY
from dwcp_sim.sites.unfair import FAVOR

OWNERS: Final = {n: (tuple(range(n)),) for n in range(4, 7)} | {
    n: (tuple(m // 2 for m in range(n)), (0, 1, 2, *range(2, n - 1))) for n in range(7, 14)
}
"""The site of each member, by the number of members."""
_OF_THE_ADMIN: Final = (plan.Refresh, plan.RotateAdminKey, plan.Replace, plan.Resize, plan.Switch)


def derive_sites(
    seed: int, n: int | None = None, operations: int = 20, protocol: Protocol | None = None
) -> Scenario:
    """Like `scenario.derive`, but sites replace the admin, and one has all faulty members."""
    rng = Random(f"{seed}/sites")
    drawn = rng.choice((4, 4, 4, 4, 5, 6, 7))
    base = plan.derive(seed, n or drawn, operations, protocol)
    owners = rng.choice(OWNERS[base.n])
    suspect = rng.choice((0, 1, rng.choice(owners)))  # these lead first
    members = [member for member, site in enumerate(owners) if site == suspect]
    lies = [*base.liars.values()] * 6 + [ORDERS_ONLY, ORDERS_ONLY, FAST_CLOCK, FAVOR]
    liars = {m: rng.choice(lies) for m in members} if rng.random() < 0.85 else {}
    faults: list[Fault] = []
    for fault in base.faults:
        if isinstance(fault, plan.DamageLog | plan.LoseVolume):
            faults += [replace(fault, member=members.pop())] if members and not liars else []
        elif not isinstance(fault, _OF_THE_ADMIN):
            faults.append(fault)
    for action in rng.choices(get_args(SiteAction), k=rng.randint(1, 5)):
        faults.append(SiteChange(action, rng.randint(1, 2000), rng.choice(owners)))
    if rng.random() < 0.6:
        faults.append(SiteChange("evict", rng.randint(300, 2200)))
    is_grown = rng.random() < 0.3
    attacks = tuple(rng.sample(sorted(ATTACKS), rng.choice((2, 5, len(ATTACKS)))))
    return replace(
        base,
        liars=liars,
        faults=(*faults, *_updates(rng, base.n)),
        store=None,
        evicting=False,
        sites=SitePlan(owners, suspect, attacks, is_grown),
    )


def _updates(rng: Random, n: int) -> list[Fault]:
    """Possibly an update of all members, which one of them may roll back."""
    if rng.random() >= 0.2:
        return []
    updates: list[Fault] = [Install(m, rng.randint(1, 1200), CLUSTER_VERSION + 1) for m in range(n)]
    rollback = Install(rng.randrange(n), rng.randint(400, 1500), CLUSTER_VERSION)
    return [*updates, rollback] if rng.random() < 0.5 else updates
