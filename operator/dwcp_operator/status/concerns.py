"""Problems that the members' reports don't show. They appear in the condition Degraded."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


@dataclass(frozen=True, slots=True)
class Concern:
    """A problem: the condition's reason, a few words for the summary, and what to do."""

    reason: StrEnum
    summary: str
    message: str
