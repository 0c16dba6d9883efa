"""The parts of a replica process, and whether the member can vote without them.

If a part that voting needs fails, the process ends with the error: it must not sign anything with a
broken engine. Any other part starts again after a pause, and the member goes on voting. Otherwise
one unexpected error in a measurement could stop several members at the same moment.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dwcp.limits import Backoff

PAUSE: Final = Backoff(500, 60_000)


@dataclass(frozen=True, slots=True)
class Part:
    """What a part does, and whether voting is impossible without it."""

    needed_for: str
    vital: bool = False


PARTS: Final = {
    "engine": Part("voting: steps the protocol, writes the log, executes", vital=True),
    "signatures": Part("voting: checks the signatures on messages", vital=True),
    "connections": Part("voting: keeps the connections to the other members", vital=True),
    "sync": Part("voting: makes the state durable, so that the log can be cut", vital=True),
    "volume": Part("watching the free space, and giving unused space back"),
    "genesis": Part("asking other members for the genesis, before the first start"),
    "farewells": Part("closing the connections of former members"),
    "proofs": Part("keeping the proofs against members after their replacement"),
    "answers": Part("answering clients' requests"),
    "failures": Part("reporting operations that failed because of a bug"),
    "comparison": Part("comparing the state with the other members"),
    "reads": Part("answering reads beside the log"),
    "watches": Part("telling clients about changes"),
    "documents": Part("storing and synchronizing documents"),
    "collection": Part("removing old edits from documents"),
    "leases": Part("voting that leases have expired"),
    "links": Part("measuring the network to the other members"),
    "modes": Part("reporting the network and asking for another protocol"),
    "health": Part("noticing that this member does not commit"),
}


def ends_process(part: str) -> bool:
    """True when the process must end if this part fails."""
    return PARTS[part].vital


class Restarts:
    """How long a failed part waits before it starts again."""

    def __init__(self) -> None:
        self._failures = 0

    def pause_s(self, ran_s: float, draw: float) -> float:
        """Return the seconds to wait. They double with each failure, up to a minute.

        `draw` is a random number from 0 to 1. It spreads the restarts of members that failed at the
        same time. A part that ran for longer than a minute starts with the first pause again.
        """
        if 1000 * ran_s > PAUSE.longest_ms:
            self._failures = 0
        pause_s = PAUSE.wait_s(self._failures)
        self._failures += 1
        return pause_s * (0.5 + draw / 2)
