"""Problems that the members' reports don't show. They appear in the condition Degraded."""

from __future__ import annotations

from dataclasses import dataclass

from dwcp_operator.status.event_reasons import EventReason


@dataclass(frozen=True, slots=True)
class Concern:
    """A problem: the condition's reason, a few words for the summary, and what to do."""

    reason: EventReason
    summary: str
    message: str
