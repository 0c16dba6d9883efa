"""Finds out whether a write would succeed, by sending a request as a new client would.

Members can vote while no request gets through: a leader may ignore clients, or sessions may be
refused. So each check connects, opens a session, and asks for the store's status through the log.
It changes no key.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

from dwcp import errors
from dwcp.client import Client
from dwcp.wire.codes import Code
from dwcp_operator.plan.observation import RequestResult

RETRY_S_MIN: Final = 0.5
RETRY_S_MAX: Final = 5.0
NEW_KEY_S_MAX: Final = 15.0
"""While the client's key is being replaced, no check can be made. The last result then stands."""
TIMEOUT_MS_MIN: Final = 5_000
REQUEST_TIMEOUTS: Final = 3
"""A check waits this many times spec.requestTimeout, so it outlasts a change of leader."""
ABOUT_THE_CLIENT: Final = frozenset(
    {Code.PERMISSION_DENIED, Code.UNAUTHENTICATED, Code.RESOURCE_EXHAUSTED}
)
"""Refusals that concern only this client, such as too many sessions."""


class RequestCheck:
    """Checks one cluster in the background, every `every_s` seconds. Call `close` at the end."""

    def __init__(self, connect: Callable[[], Client], every_s: float) -> None:
        """`connect` returns a new client, or raises BadCluster."""
        self._connect = connect
        self._every_s = every_s
        self._task: asyncio.Task[None] | None = None
        self._ended_s = 0.0
        self._pause_s = 0.0
        self.result: RequestResult | None = None
        """The result of the latest check. None if there is none yet."""

    def start_if_due(self, request_timeout_ms: int, *, is_urgent: bool = False) -> None:
        """Start a check if none is running and the last one is old enough."""
        if self._task is not None:
            if not self._task.done():
                return
            task, self._task = self._task, None
            task.result()  # a bug must not look like a passed check
        pause_s = min(self._pause_s, RETRY_S_MIN) if is_urgent else self._pause_s
        if time.monotonic() >= self._ended_s + pause_s:
            timeout_ms = max(TIMEOUT_MS_MIN, REQUEST_TIMEOUTS * request_timeout_ms)
            self._task = asyncio.create_task(self._check(timeout_ms))

    async def wait(self) -> None:
        """Wait for the running check."""
        if self._task is not None:
            await asyncio.wait((self._task,))

    async def close(self) -> None:
        """Cancel the running check, and forget the result. The next check is due at once."""
        if self._task is not None:
            self._task.cancel()
        await self.wait()
        self._task, self.result, self._pause_s = None, None, 0.0

    async def _check(self, timeout_ms: int) -> None:
        try:
            async with self._connect() as client:
                self._note(await _ask(client, timeout_ms))
        except (errors.DWCPError, OSError) as error:
            is_recent = time.monotonic() < self._ended_s + self._every_s + NEW_KEY_S_MAX
            if (
                isinstance(error, errors.BadCluster)
                and self.result == RequestResult()
                and is_recent
            ):
                await asyncio.sleep(RETRY_S_MIN)
                return
            self._note(RequestResult(problem=str(error)))

    def _note(self, result: RequestResult) -> None:
        failed_before = self.result not in (None, RequestResult())
        retry_s = min(2 * self._pause_s, RETRY_S_MAX) if failed_before else RETRY_S_MIN
        self._pause_s = self._every_s if result == RequestResult() else retry_s
        self.result, self._ended_s = result, time.monotonic()


async def _ask(client: Client, timeout_ms: int) -> RequestResult:
    try:
        await client.store_status(timeout_ms=timeout_ms)
    except errors.Refused as error:
        # Otherwise one user of this client's key could make the whole cluster look unavailable.
        return RequestResult(problem=None if error.code in ABOUT_THE_CLIENT else str(error))
    except (errors.TimedOut, errors.NotEnoughReplies):
        return RequestResult(problem=f"it got no answer within {timeout_ms / 1000:g} s")
    return RequestResult()
