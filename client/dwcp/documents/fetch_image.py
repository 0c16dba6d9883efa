"""Downloads an agreed image in parts, from any source (dwcp.crdt.image_transfer)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from dwcp.crdt.image_transfer import ImageDownload, WrongImage
from dwcp.wire.gossip import ImageAsk, ImagePart

PART_S: Final = 5.0
"""If one part takes longer than this, try another source."""


class ImageFetcher:
    """Downloads one image at a time. `tell` sends a message to a source."""

    def __init__(self, tell: Callable[[int, ImageAsk], None]) -> None:
        self._tell = tell
        self._now: tuple[int, ImageDownload, asyncio.Future[bytes]] | None = None

    async def fetch(self, sources: Iterable[int], document: str, image: bytes) -> bytes | None:
        """The image from the first source that has it; None when none does."""
        for source in sources:
            fetching = ImageDownload(document, image)
            whole: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
            self._now = source, fetching, whole
            self._tell(source, fetching.ask())
            try:
                return await _whole(fetching, whole)
            except (WrongImage, TimeoutError):
                continue
            finally:
                self._now = None
        return None

    def take(self, source: int, part: ImagePart) -> None:
        """Handle a received part. Unexpected parts are dropped."""
        if self._now is None or self._now[0] != source or self._now[2].done():
            return
        _, fetching, whole = self._now
        before = fetching.ask()
        try:
            image = fetching.take(part)
        except WrongImage as error:
            whole.set_exception(error)
            return
        if image is not None:
            whole.set_result(image)
        elif fetching.ask() != before:
            self._tell(source, fetching.ask())


async def _whole(fetching: ImageDownload, whole: asyncio.Future[bytes]) -> bytes:
    """Wait as long as parts keep arriving. Raises TimeoutError, WrongImage."""
    while not whole.done():
        before = fetching.ask().offset
        await asyncio.wait((whole,), timeout=PART_S)
        if not whole.done() and fetching.ask().offset == before:
            raise TimeoutError
    return whole.result()
