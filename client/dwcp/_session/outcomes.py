"""The ways in which a client's call can end.

`SessionCore` gives each call a ticket, a number under which it later reports one of these outcomes.
`Driver` turns the outcome into a result or an exception. The outcomes differ in whether the
operations were executed, because that decides whether the caller may safely repeat them.
"""

from __future__ import annotations

from typing import Protocol

from msgspec import Struct

from dwcp.limits import Owner
from dwcp.results import Answered


class Declined(Struct, frozen=True):
    """The operations were not executed. `code` is a gRPC status code."""

    code: int
    message: str
    reason: str


class Shed(Declined, frozen=True):
    """The operations were never sent, because their owner has too many calls in the queue."""

    owner: Owner | None


class Unknown(Struct, frozen=True):
    """The operations were sent, and may or may not have been executed."""

    message: str


class Broken(Struct, frozen=True):
    """Enough replicas signed the same answer, but the answer does not fit the operations."""

    message: str


TicketOutcome = Answered | Declined | Unknown | Broken


class Waiter(Protocol):
    """Receives the outcome of a ticket, like an asyncio.Future. Its methods must not raise."""

    def done(self) -> bool:
        """True if the outcome is not wanted any more."""
        ...

    def set_result(self, answered: Answered, /) -> None:
        """Take the answer."""
        ...

    def set_exception(self, error: Exception, /) -> None:
        """Take one of the errors in errors.py."""
        ...


class TicketProgress(Struct, frozen=True):
    """A ticket's progress, for an error message. Members are given by number."""

    sent: bool
    matching: int = 0
    needed: int = 0
    heard: frozenset[int] = frozenset()
    busy: frozenset[int] = frozenset()
    rejected: frozenset[int] = frozenset()
    is_read: bool = False
