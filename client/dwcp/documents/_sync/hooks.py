"""The parts of a client that its documents need, such as its key and its way to send requests.

The client's `Driver` passes `Hooks` to the `Synchronizer`, which therefore need not import it.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from dwcp._session.reply_checker import ReplyChecker
from dwcp.net.place import Place
from dwcp.net.tls import Trust
from dwcp.results import Header
from dwcp.wire.hello import ClientHello, ServerHello
from dwcp.wire.operations import Operation
from dwcp.wire.records import EpochRecord
from dwcp.wire.signing import Signer, Verifier

_Response = TypeVar("_Response")


class Ask(Protocol):
    """Sends one request to the cluster, and waits for the verified result. See Driver.ask."""

    async def __call__(
        self, operation: Operation, kind: type[_Response], timeout_ms: int
    ) -> tuple[Header, _Response]:
        """Return the operation's result. Raises DWCPError."""
        ...


@dataclass(frozen=True, slots=True)
class Hooks:
    """The values and callbacks that a client provides for its documents."""

    genesis: EpochRecord
    """The cluster's first record, whose hash identifies the cluster."""
    author: Callable[[], tuple[Signer, int]]
    """Returns the key and the epoch with which to sign an edit."""
    key_problem: Callable[[], str]
    """Says what is wrong with the client's key, or returns an empty string."""
    verifier: Verifier
    checker: ReplyChecker
    """Knows the current members and the size of a quorum."""
    start: Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]]
    """Runs a coroutine as a named background task."""
    trust: Trust
    authority: ssl.SSLContext | None
    answer: Callable[[ServerHello], ClientHello]
    """Signs the answer to a member's greeting on a new connection."""
    heard_of: Callable[[int], None]
    """Tells the client that a member has mentioned an epoch, which may be new."""
    ask: Ask
    check_running: Callable[[], None]
    """Raises an error if the client can no longer be used."""
    place: Place
    """The process and the event loop to which the documents belong."""
