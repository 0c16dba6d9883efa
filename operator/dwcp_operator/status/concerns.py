"""Describes a problem that the operator finds outside the members, such as a missing Secret.

Any part of the operator can report a Concern. Users see it in the status condition Degraded.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


@dataclass(frozen=True, slots=True)
class Concern:
    """A problem: the condition's reason, a few words for the summary, and what to do."""

    reason: StrEnum
    summary: str
    message: str
