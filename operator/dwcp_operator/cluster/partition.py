"""Detects quickly that a network partition has cut this site off from a quorum.

A site runs only some of a cluster's members. Its operator polls the other sites' members, and uses
each answer for several seconds, so that a few lost packets cause no alarm. In a partition, these
old answers would show a quorum that is gone.

Our own members notice sooner, because they get heartbeats. If they have heard no quorum for a
request timeout, the observer drops all answers that are older than that timeout.

A false alarm is unlikely, because both the heartbeats and the polls would have to stall. And if one
of our members lies, the sites that answer our polls in time still count.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from dwcp.wire.quorum import quorum
from dwcp.wire.records import Trust
from dwcp_operator.plan.observation import MemberObserved

PATIENCE_MS_MIN: Final = 2000
"""The least timeout. Even a healthy member's answer can be a round old if it is far away."""
NEAR_MS: Final = 1000


@dataclass(frozen=True, slots=True)
class QuorumSilence:
    """For how long none of our members has heard a quorum."""

    silence_ms: int = 0
    patience_ms: int = PATIENCE_MS_MIN

    @property
    def is_over_limit(self) -> bool:
        """True if our members say that they are cut off."""
        return self.silence_ms > self.patience_ms

    @property
    def is_near_limit(self) -> bool:
        """True if the silence is close to the limit. The reconciler then checks more often."""
        return abs(self.silence_ms - self.patience_ms) < NEAR_MS

    def without_old_report(self, member: MemberObserved) -> MemberObserved:
        """Another site's member, without its report if a partition has made that outdated."""
        is_old = member.report is not None and member.report.age_ms > self.patience_ms
        if is_old and self.is_over_limit:
            return replace(member, report=None)
        return member


def quorum_silence(
    own_members: Iterable[MemberObserved], n: int, trust: Trust, request_timeout_ms: int
) -> QuorumSilence:
    """Compute the silence. Skips members that do not answer or have never heard a quorum."""
    others_needed = quorum(n, trust) - 1
    by_member_ms = []
    for member in own_members:
        silences_ms = sorted(member.report.silences_ms) if member.report else []
        if 0 < others_needed <= len(silences_ms):
            by_member_ms.append(silences_ms[others_needed - 1])
    return QuorumSilence(min(by_member_ms, default=0), max(PATIENCE_MS_MIN, request_timeout_ms))
