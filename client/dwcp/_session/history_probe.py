"""Sends a linearizable read when nothing else would show that the cluster's history went back.

To a watch, such members only seem to lag: it would wait, and then skip events. And the answer to a
write does not show that the members have lost an epoch. history_guard.py judges the read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from dwcp import errors
from dwcp._session.reply_checker import ReplyChecker

RETRY_S: Final = 1.0


class HistoryProbe:
    """Decides when to call `read`, and repeats it until the members answer."""

    def __init__(self, checker: ReplyChecker, read: Callable[[], Awaitable[object]]) -> None:
        self._checker = checker
        self._read = read
        self._known: set[int] = set()
        self._returned: set[int] = set()
        self._is_due = asyncio.Event()

    def connected(self, member: int) -> None:
        """A member has connected. If it was connected before, it may have another volume now."""
        if member in self._known:
            self._returned.add(member)
        self._known.add(member)

    def check_after_outage(self) -> None:
        """Check if more members have returned since the last check than may be faulty."""
        if len(self._returned) > self._checker.faulty_max:
            self.check_now()

    def check_now(self) -> None:
        """Check in any case."""
        self._returned.clear()
        self._is_due.set()

    async def run(self) -> None:
        """Read whenever a check is due, until cancelled."""
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            try:
                await self._read()
            except (errors.Refused, errors.HistoryWentBack):
                continue  # a refusal has a revision, too
            except errors.DWCPError:
                self._is_due.set()
                await asyncio.sleep(RETRY_S)
