"""Report a lost quorum only after three observations in a row agree.

Members answer one after the other. While the leader hands over, some are already in the new term
and others are not, so that a single observation may miss a quorum that exists.
"""

from __future__ import annotations

from typing import Final

from dwcp_operator.resource.cluster import ClusterStatus
from dwcp_operator.status.cluster_status import available_reason, has_quorum
from dwcp_operator.status.conditions import Reason

CONFIRMATIONS: Final = 3
"""A lost quorum is reported after this many consecutive observations."""
CONFIRMATIONS_IN_CHANGE: Final = 20
"""The same while the members change their leader or their epoch, which takes a moment."""


class QuorumLossFilter:
    """Counts the consecutive observations in which one cluster had no quorum."""

    def __init__(self) -> None:
        self._misses = 0

    def is_unconfirmed(
        self, before: ClusterStatus | None, after: ClusterStatus, quorum: int
    ) -> bool:
        """True if `after` reports a lost quorum that too few observations have confirmed."""
        lost = has_quorum(before) and available_reason(after) == Reason.QUORUM_LOST
        self._misses = self._misses + 1 if lost else 0
        is_changing = lost and before is not None and _is_changing(before, after, quorum)
        return lost and self._misses < (CONFIRMATIONS_IN_CHANGE if is_changing else CONFIRMATIONS)


def _is_changing(before: ClusterStatus, after: ClusterStatus, quorum: int) -> bool:
    """True if enough members answer for a quorum, or if a sound cluster is being changed."""
    shown = {(c.type, c.status) for c in before.conditions}
    answering = sum(member.role in ("leader", "follower") for member in after.members)
    return answering >= quorum or {("Progressing", "True"), ("Degraded", "False")} <= shown
