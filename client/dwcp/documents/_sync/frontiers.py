"""Follows the frontiers that members agreed on, and rebases the client's stranded edits."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from dwcp import errors
from dwcp.crdt import Document, Operation, Outbox, Store
from dwcp.crdt.rebase import rebase
from dwcp.documents._sync.fetch_image import ImageFetcher
from dwcp.documents._sync.hooks import Hooks
from dwcp.wire.documents.frontiers import (
    Frontier,
    FrontierGetRequest,
    FrontierResponse,
    image_digest,
)

_log = logging.getLogger("dwcp")


class Owner(Protocol):
    """The documents of a client."""

    @property
    def store(self) -> Store:
        """The documents."""
        ...

    def outbox(self, name: str) -> Outbox:
        """The operations that wait for receipts."""
        ...

    def connected_members(self) -> list[int]:
        """The members that are connected."""
        ...

    def save_rebased(
        self, document: Document, stranded: Sequence[Operation], rebased: list[Operation]
    ) -> None:
        """Save a document after garbage collection, and send its rebased edits."""
        ...


@dataclass(slots=True)
class FrontierFollower:
    """Follows frontiers for one client."""

    owner: Owner
    hooks: Hooks
    fetcher: ImageFetcher
    epoch: Callable[[], int]

    async def follow(self, name: str, timeout_ms: int) -> bool:
        """Catch up with the agreed frontier. False if it is unavailable now."""
        try:
            _, agreed = await self.hooks.ask(FrontierGetRequest(name), FrontierResponse, timeout_ms)
        except errors.DWCPError:
            return False
        frontier, document = agreed.frontier, self.owner.store.find(name)
        is_foreign = _is_foreign(document, frontier)
        if frontier is None or image_digest(document.image or b"") == frontier.image:
            if not is_foreign:
                return True
            stranded = document.adopt(None if frontier is None else document.image)
        elif (collected := await self._collect(document, frontier)) is None:
            return False
        else:
            stranded = collected
        self.owner.store.put(document)
        repeated = self._without_rolled_back(document, stranded) if is_foreign else stranded
        done = rebase(document, repeated, self.hooks.signer, self.epoch())
        if done.edits_lost:
            _log.warning(
                "%d offline changes of %r came too late and are lost", done.edits_lost, name
            )
        self.owner.save_rebased(document, stranded, done.operations)
        return True

    def _without_rolled_back(
        self, document: Document, stranded: list[Operation]
    ) -> list[Operation]:
        """Drop edits that the old cluster confirmed after its backup. The restore undid them."""
        outbox = self.owner.outbox(document.name)
        kept = [
            one
            for one in stranded
            if outbox.status(one.hash()) == "local" or document.is_signed_here(one)
        ]
        if count := len(stranded) - len(kept):
            _log.warning(
                "the cluster was restored from a backup that lacks %d edits of %r",
                count,
                document.name,
            )
        return kept

    async def _collect(self, document: Document, frontier: Frontier) -> list[Operation] | None:
        graph = document.graph
        if all(graph.numbers.get(head, -1) >= graph.floor for head in frontier.heads):
            local_image = await asyncio.to_thread(document.image_input(frontier.heads).image)
            if image_digest(local_image) == frontier.image:
                return document.collect(frontier.heads, local_image)
        sources = self.owner.connected_members()
        image = await self.fetcher.fetch(sources, document.name, frontier.image)
        return None if image is None else document.adopt(image)


def _is_foreign(document: Document, frontier: Frontier | None) -> bool:
    """True if this copy is from before a restore. Its signatures are not valid any more."""
    if frontier is None and document.image is not None:
        return True
    first = next(document.operations(), None)
    return first is not None and not document.is_signed_here(first)
