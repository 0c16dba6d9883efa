"""Members agree to replace a leader before any of them gives it up (Bracha 1987; Amir et al. 2011).

A single member can be wrong about the leader: its own link may be down, or its measurements off. A
suspicion therefore binds nobody. It is only a field of the member's status:

    this member has a reason of its own    -->  it suspects the leader
    f+1 others have reasons of their own   -->  it echoes their suspicion
    a quorum suspects the leader           -->  this member gives it up

Of f+1 members one is honest, so liars cannot start this. An echo causes no further echo, so a
suspicion ends with its reasons. engine.md (Giving up a view) explains why PBFT never gets stuck.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.consensus.rules import peers

LASTS_TIMEOUTS: Final = 2
"""A judgement or an echo ends after this many request timeouts, unless there is a new reason."""


def suspect(core: Core, leader: int) -> None:
    """Suspect the leader of being too slow."""
    # If no member may lie (f = 0), leaders are not judged (engine.md, Judging a leader).
    if not core.f or core.mute is not None or core.outage.is_on:
        return
    with _announced(core):
        core.suspicion.judge(leader, _expiry_ms(core))


def complain(core: Core, *, has_reason: bool) -> None:
    """Suspect the leader until this is called without a reason."""
    leader = core.view.primary if has_reason else None
    if core.suspicion.complaint != leader:
        with _announced(core):
            core.suspicion.complain(leader)


def join(core: Core) -> None:
    """Echo the suspicion of others, if enough of them have reasons of their own."""
    opponents = _opponents(core, core.view.primary, with_echo=False)
    if len(opponents) <= core.f or core.mute is not None:
        return
    # With f = 0, one member's bad link would be enough. So it counts only if that member is needed.
    if not core.f and _is_quorum_left(core, opponents):
        return
    sometimes("a member joined the suspicion of others")
    with _announced(core):
        core.suspicion.echo(core.view.primary, _expiry_ms(core))


def is_given_up(core: Core, leader: int) -> bool:
    """True if a quorum, including this replica, suspects the leader."""
    if core.suspicion.suspect_at(core.now_ms) != leader:
        return False
    return len(_opponents(core, leader, with_echo=True)) + 1 >= core.q


def _opponents(core: Core, leader: int, *, with_echo: bool) -> set[int]:
    others = (member for member in range(core.n) if member != core.me)
    return {member for member in others if core.opposes(member, leader, with_echo=with_echo)}


def _is_quorum_left(core: Core, opponents: set[int]) -> bool:
    mute = {member for member, status in core.peers.statuses.items() if status.mute}
    heard = {member for member in range(core.n) if not core.is_silent(member)}
    return len(heard - mute - opponents) >= core.q


def _expiry_ms(core: Core) -> int:
    return core.now_ms + LASTS_TIMEOUTS * core.record.settings.request_timeout_ms


@contextmanager
def _announced(core: Core) -> Iterator[None]:
    """Send the status at once if the block changes it."""
    before = peers.status(core)
    yield
    after = peers.status(core)
    if after != before:
        core.out.broadcast(after)
