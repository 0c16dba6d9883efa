"""Detects faults beyond what the protocol tolerates, after which the data cannot be trusted.

There are three: the cluster has lost history, its members compute different states from the same
log, or they hang on one entry. The last two are not reported if the cluster can tolerate losing the
affected members, because those members are simply replaced.

Every repair assumes that the majority is right. In an inconsistent cluster, the member that looks
broken may have the only good copy. So the operator changes no members, and deletes no volume or
key. It still starts, restarts and hibernates members, because a manual recovery needs that.

A finding stops all repairs. So the few members that may lie must never be able to cause one.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from dwcp.wire.quorum import agreed_highest, faulty_max, liars, quorum
from dwcp.wire.status import Divergence
from dwcp_operator.plan.agreement import verified_reports
from dwcp_operator.plan.observation import CauseReason, Desired, Observed

_GUIDE: Final = "docs/how-to/backup.md"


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


def differing_states(desired: Desired, observed: Observed) -> str | None:
    """A message for the user if no quorum of the members has the same state, otherwise None."""
    n = len(desired.members)
    reports = verified_reports(observed).values()
    found = [report.divergence for report in reports if report.divergence is not None]
    if len(found) <= faulty_max(n, desired.trust):
        return None
    # Liars cannot stretch the range beyond what an honest member reports.
    f = liars(n, desired.trust)
    first_index = sorted(divergence.first_index for divergence in found)[f]
    last_index = agreed_highest((divergence.last_index for divergence in found), f, 0)
    agreed = Divergence(
        first_index=min(first_index, last_index),
        last_index=max(first_index, last_index),
        is_machine=sum(divergence.is_machine for divergence in found) > f,
    )
    return (
        f"the members refuse requests, because their states differ: {agreed.cause}. "
        f"To recover with all writes to keys, see {_GUIDE}#if-the-states-differ"
    )


def stuck_entry(desired: Desired, observed: Observed) -> str | None:
    """A message for the user if a hanging entry has cost the cluster its quorum, otherwise None."""
    n = len(desired.members)
    own = observed.own(desired.members)
    causes = [member.cause for member in own if member.cause and member.report is None]
    texts = [cause.text for cause in causes if cause.reason is CauseReason.STUCK]
    # A site cannot see why the members of other sites are silent.
    needed = min(faulty_max(n, desired.trust) + 1, len(own))
    has_quorum = len(verified_reports(observed)) >= quorum(n, desired.trust)
    if not texts or len(texts) < needed or has_quorum:
        return None
    text, _count = Counter(texts).most_common(1)[0]
    return f"{text}. The members keep trying. See {_GUIDE}#if-a-request-stops-every-member"
