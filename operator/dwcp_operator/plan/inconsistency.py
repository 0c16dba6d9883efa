"""Detects faults beyond what the protocol tolerates, after which the data cannot be trusted.

Every repair assumes that the majority is right. In an inconsistent cluster, the member that looks
broken may have the only good copy. So the operator changes no members, and deletes no volume or
key. It still starts, restarts and hibernates members, because a manual recovery needs that.

A finding stops all repairs. So the few members that may lie must never be able to cause one.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from dwcp_operator.plan.execution_faults import differing_states, stuck_entry
from dwcp_operator.plan.observation import Desired, Observed


class InconsistencyReason(StrEnum):
    """The reasons with which the condition Consistent is False."""

    HISTORY_WENT_BACK = "HistoryWentBack"
    STATES_DIFFER = "StatesDiffer"
    EXECUTION_STUCK = "ExecutionStuck"


@dataclass(frozen=True, slots=True)
class Inconsistency:
    """A finding. `summary` has only a few words, and `message` also says how to recover."""

    reason: InconsistencyReason
    summary: str
    message: str


def find_inconsistency(desired: Desired, observed: Observed) -> Inconsistency | None:
    """Why the members' data cannot be trusted, or None if nothing shows that."""
    if observed.lost_history is not None:
        reason = InconsistencyReason.HISTORY_WENT_BACK
        return Inconsistency(reason, "History went back", observed.lost_history)
    if (message := differing_states(desired, observed)) is not None:
        return Inconsistency(InconsistencyReason.STATES_DIFFER, "States differ", message)
    if (message := stuck_entry(desired, observed)) is not None:
        return Inconsistency(InconsistencyReason.EXECUTION_STUCK, "A request is stuck", message)
    return None
