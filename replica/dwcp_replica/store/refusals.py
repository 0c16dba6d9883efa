"""Refusals of invalid envelopes. Each message says what is wrong and what to do instead."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

from dwcp.wire.codes import ANSWER_DROPPED, Code
from dwcp.wire.envelope import EnvelopeBody
from dwcp.wire.operations import (
    MEMBER_KINDS,
    CloseSession,
    EnvelopeFailure,
    Failure,
    OpenSession,
)

STALE_VOTE: Final = Failure(
    Code.FAILED_PRECONDITION, "a later vote of this member was already counted: send a new one"
)
STALE_REPORT: Final = Failure(
    Code.FAILED_PRECONDITION, "a later report of this member was already counted: send a new one"
)


class RefusalReason(StrEnum):
    """Why an envelope was refused. Also used as a metric label."""

    MALFORMED = "malformed"
    TOO_LARGE = "too-large"
    UNKNOWN_CLIENT = "unknown-client"
    SESSION_GONE = "session-gone"
    SESSION_EVICTED = "session-evicted"
    SEQUENCE_REUSED = "sequence-reused"
    SEQUENCE_COLLECTED = "sequence-collected"
    SEQUENCE_AHEAD = "sequence-ahead"
    CLOCK = "clock"
    TOO_MANY_SESSIONS = "too-many-sessions"
    STATE_DIVERGED = "state-diverged"


class Refusal(Struct, frozen=True):
    """The envelope is not executed, and never will be if `final`. `failure` says what to do."""

    reason: RefusalReason
    failure: Failure
    final: bool = True


def malformed(what: str = "the body is not a canonically encoded EnvelopeBody") -> Refusal:
    """The refusal of an envelope that is not valid."""
    return Refusal(
        RefusalReason.MALFORMED, Failure(Code.INVALID_ARGUMENT, f"{what}: nothing was executed")
    )


def too_large(what: str) -> Refusal:
    """The refusal of an envelope that is too large."""
    return Refusal(RefusalReason.TOO_LARGE, Failure(Code.INVALID_ARGUMENT, what))


def answer_dropped(index: int, revision: int) -> EnvelopeFailure:
    """The result for a repeated request whose answer was deleted."""
    return EnvelopeFailure(
        ANSWER_DROPPED,
        f"the operations were executed at index {index}, and the revision after them was "
        f"{revision}, but the answer is no longer kept: read what you need, and "
        "acknowledge answers as they arrive",
    )


def check_shape(body: EnvelopeBody) -> Refusal | None:
    """Check the session, the sequence number and the combination of operations."""
    kinds = set(map(type, body.operations))
    opens = OpenSession in kinds
    if body.session == 0:
        if opens and len(body.operations) == 1 and body.sequence == body.acked == 0:
            return None
        return malformed("session 0 is for one OpenSession, alone, at sequence 0 and acked 0")
    if opens:
        return malformed("OpenSession must be the only operation in an envelope with session 0")
    if body.sequence < 1:
        return malformed("sequence numbers start at 1")
    if body.acked >= body.sequence:
        return malformed("acked must be below the envelope's own sequence number")
    # Otherwise a client could vote on leases, frontiers or the mode like a member.
    if not kinds.isdisjoint(MEMBER_KINDS):
        return malformed("only members report and vote, alone and in no session")
    if CloseSession in kinds and CloseSession in map(type, body.operations[:-1]):
        return malformed("CloseSession must be the last operation of its envelope")
    return None
