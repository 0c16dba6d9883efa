"""The callbacks through which documents use their client."""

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
    """Executes one operation. See Driver.ask."""

    async def __call__(
        self, operation: Operation, kind: type[_Response], timeout_ms: int
    ) -> tuple[Header, _Response]:
        """Return the operation's result. Raises DWCPError."""
        ...


@dataclass(frozen=True, slots=True)
class Hooks:
    """What documents need from the client.

    `start` runs a background task, `answer` signs a member's greeting, and `heard_of` reports that
    a member mentioned an epoch that may be new. `author` returns the key and the epoch for an edit.
    """

    genesis: EpochRecord
    author: Callable[[], tuple[Signer, int]]
    key_problem: Callable[[], str]
    verifier: Verifier
    checker: ReplyChecker
    start: Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]]
    trust: Trust
    authority: ssl.SSLContext | None
    answer: Callable[[ServerHello], ClientHello]
    heard_of: Callable[[int], None]
    ask: Ask
    check_running: Callable[[], None]
    place: Place
