"""Members agree to replace a leader that works, but not well enough (Amir et al. 2011).

Whether a leader is too slow depends on measurements, so a single member can be wrong about it. A
suspicion therefore binds nobody. It is only a field of the member's status:

    own measurements, or f+1 members suspect the leader  -->  this member suspects it
    a quorum suspects the leader                         -->  this member gives it up

Of f+1 members one is honest, so liars cannot start this. A quorum contains f+1 honest members,
which all others hear too, so nobody gives up the leader alone (Bracha 1987). A suspicion names a
member and not a view, so a Raft leader cannot escape by starting a new term.
"""

from __future__ import annotations

from typing import Final

from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.consensus.rules import peers

LASTS_TIMEOUTS: Final = 2
"""A suspicion ends after this many request timeouts, unless there is a new reason."""


def suspect(core: Core, leader: int) -> None:
    """Suspect the leader, and tell the others."""
    # If no member may lie (f = 0), leaders are not judged (engine.md, Judging a leader).
    if not core.f or core.mute is not None:
        return
    is_new = core.suspicion.suspect_at(core.now_ms) != leader
    lasts_ms = LASTS_TIMEOUTS * core.record.settings.request_timeout_ms
    core.suspicion.renew(leader, core.now_ms + lasts_ms)
    if is_new:
        core.out.broadcast(peers.status(core))


def join(core: Core) -> None:
    """Suspect the leader if f+1 others do. Only once in a view, or a suspicion would never end."""
    if core.suspicion.joined_view < core.view.number and _others(core, core.view.primary) > core.f:
        sometimes("a member joined the suspicion of others")
        core.suspicion.join(core.view.number)
        suspect(core, core.view.primary)


def is_given_up(core: Core, member: int) -> bool:
    """True if a quorum, including this replica, suspects the member."""
    # Giving up binds this replica: in PBFT it cannot return to the view. With a quorum behind it,
    # it can expect the others to follow.
    return core.suspicion.suspect_at(core.now_ms) == member and _others(core, member) + 1 >= core.q


def _others(core: Core, member: int) -> int:
    """The number of other members that suspect this one, and are still heard."""
    # Learners have no say. And the last status of a member that has crashed would otherwise count
    # against the leader forever.
    recent_ms = core.now_ms - core.record.settings.request_timeout_ms
    return sum(
        status.suspect == member
        and sender < core.n
        and core.peers.heard_ms.get(sender, 0) >= recent_ms
        for sender, status in core.peers.statuses.items()
    )
