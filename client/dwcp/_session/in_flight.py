"""The state of a request that was sent, and how its answer is divided among the callers.

A signed request is called an envelope. It carries the operations of several calls. Each call's
operations form a group, which is identified by a ticket. `SessionCore` (session.py) keeps an
`InFlight` for each envelope until the outcome is known, and then reports one outcome per ticket.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct, field

from dwcp._session.history_guard import Position
from dwcp._session.large_reply import LargeReply
from dwcp._session.operation_queue import Group
from dwcp._session.outcomes import Declined, TicketOutcome, TicketProgress, Unknown
from dwcp._session.reply_checker import Answer, Collector, Lie, Rejection
from dwcp.limits import transfer_ms
from dwcp.results import Answered
from dwcp.wire.codes import Code
from dwcp.wire.envelope import Envelope, ReleaseReply
from dwcp.wire.epoch_chain import CertifiedRecord
from dwcp.wire.operations import Deferred, Dropped, Result, reads_only, writes
from dwcp.wire.query import Query

NEVER_EXECUTED: Final = {
    "malformed": Code.INVALID_ARGUMENT,
    "too-large": Code.INVALID_ARGUMENT,
    "oversize": Code.INVALID_ARGUMENT,
    "signature": Code.PERMISSION_DENIED,
}
"""Reasons of Rejected that depend on the envelope's bytes alone, with the gRPC code for each."""

_CODES: Final = {
    **NEVER_EXECUTED,
    "unknown-client": Code.PERMISSION_DENIED,
    "state-diverged": Code.UNAVAILABLE,
}
INDETERMINATE: Final = {Code.NOT_FOUND, Code.PERMISSION_DENIED, Code.FAILED_PRECONDITION}
"""Codes of an EnvelopeFailure after which the envelope may still have been executed: the session is
gone, the client was revoked, the sequence number is used or too far ahead."""


class Output(Struct):
    """The messages to send, by member, and the outcomes to deliver, by ticket. Order matters."""

    send: list[tuple[int, Envelope | Query]] = field(default_factory=list)
    releases: list[tuple[int, ReleaseReply]] = field(default_factory=list)
    outcomes: list[tuple[int, TicketOutcome]] = field(default_factory=list)
    lies: list[Lie] = field(default_factory=list)


class InFlight(Struct):
    """An envelope whose outcome is not known yet. With `session` 0, it opens a session.

    No caller waits for the tickets in `withdrawn` any more.
    """

    session: int
    sequence: int
    envelope: Envelope
    groups: tuple[Group, ...]
    collector: Collector
    seen: Position
    """What the client had verified when it signed the envelope."""
    started_ms: int
    is_behind_bulk: bool
    """True if a large envelope was in flight when this one was sent."""
    resend_at_ms: int
    retries: int = 0
    sent_to: set[int] = field(default_factory=set)
    repeat_at_ms: dict[int, int] = field(default_factory=dict)
    """Until when a member's copy of a large envelope may still be on its way."""
    broadcast: bool = False
    sent_first_to: int | None = None
    """The leader that got the envelope first, or None if it went to all members at once."""
    was_busy: set[int] = field(default_factory=set)
    withdrawn: set[int] = field(default_factory=set)
    records: dict[int, CertifiedRecord] = field(default_factory=dict)
    """For a receipt: the records under which earlier replies may have been signed, by epoch."""
    large_reply: LargeReply | None = None

    @property
    def size_bytes(self) -> int:
        """The size of the envelope's body."""
        return len(self.envelope.body)

    @property
    def timeout_ms(self) -> int:
        """The shortest timeout of its callers."""
        return min((group.timeout_ms for group in self.groups), default=0)

    @property
    def due_ms(self) -> int:
        """The time of the next retry, either of the envelope or of the download of its results."""
        if self.large_reply is None or self.large_reply.download is None:
            return self.resend_at_ms
        return min(self.resend_at_ms, self.large_reply.download.due_ms)

    def allow_for_transfer(self, now_ms: int) -> None:
        """Give a slow link its time before the envelope goes to all members.

        The client cannot tell a slow link from a leader that ignores the envelope. So it keeps half
        of the callers' timeout for the other members.
        """
        if not self.broadcast and now_ms + transfer_ms(self.size_bytes) > self.resend_at_ms:
            allowed_ms = int(min(transfer_ms(self.size_bytes), self.timeout_ms / 2))
            self.resend_at_ms = max(self.resend_at_ms, now_ms + allowed_ms)

    def progress(self, group: Group, needed: int) -> TicketProgress:
        """The progress of one of its groups towards `needed` equal replies."""
        collector = self.collector
        return TicketProgress(
            sent=True,
            matching=collector.matching,
            needed=needed,
            heard=frozenset(collector.heard),
            busy=frozenset(self.was_busy),
            rejected=collector.rejected,
            # The operations that are done may have been writes.
            is_read=not group.done and all(map(reads_only, group.operations)),
        )


def declined(rejection: Rejection) -> Declined:
    """The outcome of a request that was rejected and never executed."""
    code = _CODES.get(rejection.reason, Code.FAILED_PRECONDITION)
    return Declined(code, f"{rejection.message:.500} ({rejection.reason})", rejection.reason)


def share_out(
    groups: Sequence[Group], answer: Answer, results: tuple[Result, ...], receipt: bytes
) -> tuple[list[tuple[int, TicketOutcome]], list[Group]]:
    """Give each group its results, and the revision after its last operation.

    Returns the outcomes, and what must be sent again: deferred operations, and reads whose results
    were dropped.
    """
    revision = answer.revision
    end = len(results)
    outcomes: list[tuple[int, TicketOutcome]] = []
    deferred: list[Group] = []
    has_dropped = Dropped in map(type, results)
    # The answer names only the last revision. So go backwards, and subtract each group's writes.
    for group in reversed(groups):
        start = end - len(group.operations)
        own = results[start:end]
        if has_dropped and Dropped in map(type, own):
            if all(map(reads_only, group.operations)):
                deferred.append(group)
            else:
                lost = f"executed at index {answer.index}, but the answer is no longer kept"
                outcomes.append((group.ticket, Unknown(lost)))
        elif type(own[-1]) is Deferred and (rest := group.deferred(own)):
            deferred.append(rest)
        else:
            answered = Answered(answer.index, revision, group.done + own, receipt=receipt)
            outcomes.append((group.ticket, answered))
        revision -= writes(own[0]) if len(own) == 1 else sum(map(writes, own))
        end = start
    return outcomes[::-1], deferred[::-1]


def ended(group: Group, outcome: TicketOutcome) -> tuple[int, TicketOutcome]:
    """Pair a group's ticket with its failure. Declined becomes Unknown if some operations ran."""
    if group.done and isinstance(outcome, Declined):
        outcome = Unknown(f"only {len(group.done)} of the operations ran: {outcome.message}")
    return group.ticket, outcome
