"""Follows the frontiers that members agreed on."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from dwcp import errors
from dwcp.crdt import Document, Operation, Store
from dwcp.documents._sync.fetch_image import ImageFetcher
from dwcp.documents._sync.hooks import Hooks
from dwcp.wire.documents.frontiers import (
    FrontierGetRequest,
    FrontierResponse,
    image_digest,
)


class Owner(Protocol):
    """The documents of a client."""

    @property
    def store(self) -> Store:
        """The documents."""
        ...

    def connected_members(self) -> list[int]:
        """The members that are connected."""
        ...

    def adopt(self, name: str, image: bytes | None, foreign: set[Operation]) -> None:
        """Replace a document's operations by an agreed image, and drop the `foreign` ones."""
        ...


@dataclass(slots=True)
class FrontierFollower:
    """Follows frontiers for one client."""

    owner: Owner
    hooks: Hooks
    fetcher: ImageFetcher

    async def follow(self, name: str, timeout_ms: int) -> bool:
        """Catch up with the agreed frontier. False if it is unavailable now."""
        try:
            _, agreed = await self.hooks.ask(FrontierGetRequest(name), FrontierResponse, timeout_ms)
        except errors.DWCPError:
            return False
        frontier, document = agreed.frontier, self.owner.store.find(name)
        image = None
        if frontier is not None and image_digest(document.image or b"") == frontier.image:
            image = document.image
        elif frontier is not None:
            image = await self.fetcher.obtain(self.owner.connected_members(), document, frontier)
            if image is None:
                return False
        foreign = _foreign_operations(document)
        if image is not document.image or foreign:
            self.owner.adopt(name, image, foreign)
        return True


def _foreign_operations(document: Document) -> set[Operation]:
    """The operations from before a restore. Their signatures are not valid any more."""
    first = next(document.operations(), None)
    if first is None or document.is_signed_here(first):
        return set()
    return {one for one in document.operations() if not document.is_signed_here(one)}
