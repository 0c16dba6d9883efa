"""Reading a range of any size, one page at a time."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final, Self

from msgspec.structs import replace

from dwcp import errors
from dwcp.results import Header
from dwcp.wire.codes import Code
from dwcp.wire.operations import (
    KeyValue,
    RangeRequest,
    RangeResponse,
    StatusRequest,
    StatusResponse,
)

FIRST_PAGE_KEYS: Final = 128
PAGE_KEYS_MAX: Final = 2048
PAGE_BYTES: Final = 1 << 20
"""The size that a page should have. The members refuse an answer that is much larger."""


class Scan:
    """The keys of a range at one revision: an asynchronous iterator of `KeyValue`.

    Get one from `Client.scan`. It holds one page of about 1 MiB at a time. After a timeout, you can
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
        timeout_ms: int | None,
    ) -> None:
        self.revision = max(request.revision, 0)
        self._ask, self._timeout_ms = ask, timeout_ms
        self._request = replace(request, limit=FIRST_PAGE_KEYS)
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
            header, page = await self._ask(request, RangeResponse, self._timeout_ms)
        except errors.Refused as refused:
            if refused.code == Code.OUT_OF_RANGE:
                await self._check_compaction()
            if refused.code != Code.RESOURCE_EXHAUSTED or request.limit == 1:
                raise
            # A request can limit only the number of keys, and these were larger than expected.
            if self._request is request:
                self._request = replace(request, limit=max(1, request.limit // 8))
            return
        if self._request is not request or not self._has_more:
            return  # another task has read this page meanwhile
        self.revision = self.revision or header.revision
        self._page.extend(page.kvs)
        self._has_more = page.more
        if page.more:
            size_bytes = sum(len(kv.key) + len(kv.value) for kv in page.kvs)
            fitting = max(1, len(page.kvs) * PAGE_BYTES // size_bytes)
            limit = min(fitting, 4 * request.limit, PAGE_KEYS_MAX)
            after = page.kvs[-1].key + b"\0"
            self._request = replace(request, key=after, revision=self.revision, limit=limit)

    async def _check_compaction(self) -> None:
        _, status = await self._ask(StatusRequest(), StatusResponse, self._timeout_ms)
        if self.revision < status.compact_revision:
            advice = f"the keys can no longer be read at revision {self.revision}: start a new scan"
            raise errors.Compacted(status.compact_revision, advice) from None
