"""The bookkeeping of the `Synchronizer`, which keeps a client's documents in sync with the members.

The content of the documents is not here, but in a `dwcp.crdt.DocumentStore`.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from dwcp.crdt import Outbox

REASONS_MAX: Final = 32


@dataclass(slots=True)
class TrackedDocument:
    """How far one document is in sync. The record is dropped when the document is deleted."""

    outbox: Outbox
    """This client's edits that not enough members have confirmed yet."""
    is_open: bool = False
    """The application has opened the document. The client's file may contain others, too."""
    is_unread: bool = False
    """The copy began empty in memory, and `Doc.synced` has not returned yet."""
    is_behind: bool = False
    """The document may have been created, compacted or deleted, so the log must be asked."""
    is_without_log: bool = False
    """The last request to the log about this document failed."""
    is_foreign: bool = False
    """The copy is from before the cluster was restored from a backup.

    It is not synced until its edits are signed again for the restored cluster. If members got an
    edit with both signatures, it could count twice.
    """
    refusing: set[int] = field(default_factory=set)
    """The members that say that this client may not read the document."""
    sends_to_log: int = 0
    """How many tasks are sending edits of this document through the log."""


class EditsInProgress:
    """The `with doc.edit()` blocks that are running. Other changes must wait until they end."""

    def __init__(self) -> None:
        self._names: list[str] = []
        self._ended = asyncio.Event()

    def __contains__(self, name: str) -> bool:
        return name in self._names

    def begin(self, name: str) -> None:
        """Note that an edit of this document has begun."""
        self._names.append(name)

    def end(self, name: str) -> None:
        """Note that the edit has ended, and wake the tasks that wait."""
        self._names.remove(name)
        self._ended.set()

    async def until_none(self) -> None:
        """Wait until no document is being edited.

        Every task must await this just before it shows or changes a document's content.
        """
        while self._names:
            self._ended.clear()
            await self._ended.wait()


class Denials:
    """Why the cluster has refused this client's requests. The message of a timeout quotes this."""

    def __init__(self) -> None:
        self.by_reason: Counter[str] = Counter()
        self.last = ""

    def add(self, reason: str, text: str) -> None:
        """Count a member's refusal."""
        # A lying member could invent any number of reasons.
        if len(self.by_reason) >= REASONS_MAX:
            reason = "other"
        self.by_reason[reason] += 1
        self.last = f"a member says: {text!r}"

    def describe(self) -> list[str]:
        """Return phrases for an error message. The list is empty if nothing was refused."""
        phrases = []
        if self.by_reason:
            phrases.append(f"refused: {dict(self.by_reason)}")
        if self.last:
            phrases.append(self.last)
        return phrases
