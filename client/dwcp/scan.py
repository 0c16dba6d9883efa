"""Reads a range of any size at one revision, page by page.

Pages are read in pairs. A small page, linearizable by default, fixes the revision and checks the
client's current rights. A large page then continues at that revision. It can be serializable, which
needs fewer members, because the keys at a fixed revision never change.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final, Self

from msgspec.structs import replace

from dwcp import errors
from dwcp.results import Header
from dwcp.wire.codes import Code
from dwcp.wire.decoders import decoder_of
from dwcp.wire.operations import (
    KeyValue,
    PageRequest,
    PageResponse,
    RangeRequest,
    StatusRequest,
    StatusResponse,
)

RESTARTS_MAX: Final = 3
"""How often a scan restarts if its revision is compacted before it has returned any key."""

decode_kvs: Final[Callable[[bytes], list[KeyValue]]] = decoder_of(list[KeyValue])


def first_page(request: RangeRequest) -> PageRequest:
    """The small page with which to start reading a range. Sorting and filters are ignored.

    It shows the revision, the rights and any compaction as of now.
    """
    return PageRequest(
        request.key,
        request.range_end,
        limit=request.limit,
        revision=request.revision,
        serializable=request.serializable,
        keys_only=request.keys_only,
        small=True,
    )


def next_page(request: PageRequest, page: PageResponse, revision: int) -> PageRequest:
    """The large page after `page`, which was read at `revision`."""
    limit = request.limit - page.length if request.limit > 0 else 0
    return replace(
        request, key=page.next_key, limit=limit, revision=revision, serializable=True, small=False
    )


class Scan:
    """The keys of a range at one revision: an asynchronous iterator of `KeyValue`.

    Get one from `Client.scan`. It holds one page of up to 4 MiB at a time. After a timeout, you can
    continue to iterate: no key is skipped or repeated.

    Attributes:
        revision: The revision that is read. Unless you chose one, it is 0 until the first page has
            arrived. To follow later changes, watch from `revision + 1`.

    Raises:
        Compacted: While you iterate, if `revision` has been compacted. Start a new scan.
        DWCPError: While you iterate, any error of `Client.range`.

    Example:
        >>> written = await client.put("users/ann", "active")
        >>> users = client.scan(prefix="users/")
        >>> async for kv in users:
        ...     await client.put("users/bob", "too late for this scan")
        ...     print(kv.key, users.revision == written.revision)
        b'users/ann' True
    """

    def __init__(
        self,
        ask: Callable[..., Awaitable[tuple[Header, Any]]],
        request: RangeRequest,
        timeout_ms: Callable[[], int | None],
    ) -> None:
        self.revision = max(request.revision, 0)
        self._ask = ask
        self._timeout_ms = timeout_ms
        self._request = first_page(request)
        self._restarts = 0
        self._page: deque[KeyValue] = deque()
        self._has_more = True

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> KeyValue:
        while self._has_more and not self._page:
            await self._read_page()
        if not self._page:
            raise StopAsyncIteration
        return self._page.popleft()

    async def _read_page(self) -> None:
        request = self._request
        try:
            header, page = await self._ask(request, PageResponse, self._timeout_ms())
            revision = self.revision or header.revision
            kvs = decode_kvs(page.kvs)
            if page.next_key:
                rest = next_page(request, page, revision)
                _, page = await self._ask(rest, PageResponse, self._timeout_ms())
                kvs += decode_kvs(page.kvs)
        except errors.Refused as refused:
            if refused.code != Code.OUT_OF_RANGE:
                raise
            if request.revision <= 0 and self._restarts < RESTARTS_MAX:
                self._restarts += 1
                return
            await self._check_compaction()
            raise
        if self._request is not request:
            return  # another task has read this page meanwhile
        self.revision = revision
        self._has_more = bool(page.next_key)
        self._page.extend(kvs)
        self._request = replace(request, key=page.next_key, revision=revision)

    async def _check_compaction(self) -> None:
        _, status = await self._ask(StatusRequest(), StatusResponse, self._timeout_ms())
        if self.revision < status.compact_revision:
            advice = f"the keys can no longer be read at revision {self.revision}: start a new scan"
            raise errors.Compacted(status.compact_revision, advice) from None
