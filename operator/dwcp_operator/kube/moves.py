"""Limits how often the operator moves members, so that it does not fight a node autoscaler.

The operator moves members apart so that fewer of them fail together. An autoscaler may pack them
together again to save nodes. Without a limit, the two would restart members forever.

A move should lower the number of pairs of members that share a node or a zone. If a zone later has
as many pairs as before, the move has failed or was undone. The operator then waits longer before
each attempt, and finally gives up on that zone. The count of attempts starts again if the spec
changes, or if an improvement lasts for six hours.

Moves are counted by zone, because nodes and members get new names. The counts are stored in an
annotation of the cluster's genesis ConfigMap, so they survive a restart of the operator.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import cached_property
from itertools import combinations
from typing import Final

import msgspec

from dwcp_operator.kube.api import CONFIG_MAP, POD
from dwcp_operator.kube.objects.names import Object
from dwcp_operator.kube.snapshot import KubeSnapshot
from dwcp_operator.plan.observation import MemberObserved

MOVES: Final = "dwcp.dev/moves"
WAITS_S: Final = (60, 600, 3600, 6 * 3600)
"""The pauses between attempts."""
ATTEMPTS_MAX: Final = len(WAITS_S) + 1
LASTING_S: Final = 6 * 3600


class _Move(msgspec.Struct, frozen=True, rename="camel"):
    """The last move from a node of one zone."""

    pod_uid: str
    generation: int
    time_s: int
    pairs_before: int
    attempts: int

    @property
    def age_s(self) -> float:
        return abs(time.time() - self.time_s)


class Moves:
    """The last move of each zone. To store a change, the caller applies `patch()`."""

    def __init__(self, snapshot: KubeSnapshot, observe: Callable[[str], MemberObserved]) -> None:
        self._snapshot = snapshot
        self._observe = observe
        self.config_map = snapshot.find(CONFIG_MAP, snapshot.subject.genesis_map)
        self._stored = _stored(self.config_map or {})
        self._last = {
            zone: move for zone, move in self._stored.items() if self._still_counts(zone, move)
        }

    @cached_property
    def _members(self) -> list[MemberObserved]:
        return [self._observe(name) for name in self._snapshot.subject.members]

    def resting_zones(self) -> frozenset[str | None]:
        """The zones whose members stay where they are for now."""
        return frozenset(zone or None for zone in self._last if self._must_rest(zone))

    def add(self, member: MemberObserved) -> bool:
        """Record that this member leaves its node. Returns True if this is the last attempt."""
        zone = member.zone or ""
        last = self._last.get(zone)
        pod = self._snapshot.find(POD, member.name)
        if pod is None or (last and last.pod_uid == pod["metadata"]["uid"]):
            return False
        attempts = last.attempts if last else 0
        is_new_attempt = last is None or not self._has_helped(zone, last)
        if is_new_attempt:
            attempts += 1
        self._last[zone] = _Move(
            pod_uid=pod["metadata"]["uid"],
            generation=self._snapshot.generation,
            time_s=int(time.time()),
            pairs_before=self._pairs(zone),
            attempts=attempts,
        )
        return is_new_attempt and attempts == ATTEMPTS_MAX

    def patch(self) -> Object | None:
        """The merge patch for the ConfigMap, or None if it is up to date."""
        if self._last == self._stored:
            return None
        text = msgspec.json.encode(self._last).decode() if self._last else None
        return {"metadata": {"annotations": {MOVES: text}}}

    def _still_counts(self, zone: str, move: _Move) -> bool:
        all_serve = all(member.serving for member in self._members)
        has_lasted = all_serve and self._has_helped(zone, move) and move.age_s >= LASTING_S
        return move.generation == self._snapshot.generation and not has_lasted

    def _must_rest(self, zone: str) -> bool:
        move = self._last[zone]
        if self._has_helped(zone, move):
            return False
        has_attempts_left = 0 < move.attempts < ATTEMPTS_MAX
        return not has_attempts_left or move.age_s < WAITS_S[move.attempts - 1]

    def _has_helped(self, zone: str, move: _Move) -> bool:
        return self._pairs(zone) < move.pairs_before

    def _pairs(self, zone: str) -> int:
        """Count the pairs of members in a zone. A pair that also shares a node counts twice."""
        nodes = [member.node for member in self._members if (member.zone or "") == zone]
        return sum(2 if first == second else 1 for first, second in combinations(nodes, 2))


def _stored(config_map: Object) -> dict[str, _Move]:
    try:
        text = config_map["metadata"]["annotations"][MOVES]
        return msgspec.json.decode(text, type=dict[str, _Move])
    except (KeyError, msgspec.DecodeError):
        return {}
