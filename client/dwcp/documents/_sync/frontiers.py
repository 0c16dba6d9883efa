"""Follows the frontiers that members agreed on."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import Protocol

from dwcp import errors
from dwcp.crdt import Store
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

    @property
    def foreign(self) -> set[str]:
        """The documents that are still those from before a restore."""
        ...

    def connected_members(self) -> list[int]:
        """The members that are connected."""
        ...

    def adopt(self, name: str, image: bytes | None) -> None:
        """Replace a document's operations by an agreed image."""
        ...


class Followed(Enum):
    """How an attempt to catch up with a frontier ended."""

    DONE = auto()
    NO_LOG = auto()
    NO_IMAGE = auto()


@dataclass(slots=True)
class FrontierFollower:
    """Follows frontiers for one client."""

    owner: Owner
    hooks: Hooks
    fetcher: ImageFetcher

    async def follow(self, name: str, timeout_ms: int) -> Followed:
        """Try to catch up with the agreed frontier."""
        try:
            _, agreed = await self.hooks.ask(FrontierGetRequest(name), FrontierResponse, timeout_ms)
        except errors.DWCPError:
            return Followed.NO_LOG
        frontier, document = agreed.frontier, self.owner.store.find(name)
        image = None
        if frontier is not None and image_digest(document.image or b"") == frontier.image:
            image = document.image
        elif frontier is not None:
            image = await self.fetcher.obtain(self.owner.connected_members(), document, frontier)
            if image is None:
                return Followed.NO_IMAGE
        if image is not document.image or name in self.owner.foreign:
            self.owner.adopt(name, image)
        return Followed.DONE
