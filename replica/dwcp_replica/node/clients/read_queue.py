"""Answers reads that need no log entry. Clients are served in turn, for a short time each.

A replica may answer only if it has executed at least as far as ever before. Clients rely
on a replica never hiding a write that it has confirmed (client/dwcp/_session/reads.py). After a
restart, the replica replays its log and must learn again which of the last entries are final.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import msgspec

from dwcp.wire.operations import TxnRequest, nests_too_deep, reads_only
from dwcp.wire.query import (
    MAX_QUERY_BYTES,
    MAX_QUERY_OPERATIONS,
    Query,
    QueryBody,
    decode_query_body,
)
from dwcp_replica.consensus.log.shares import shares_of
from dwcp_replica.store import RefusalReason, Store

QUERIES_MAX: Final = 512
QUERIES_PER_CLIENT_MAX: Final = 64
BYTES_MAX: Final = 32 * 1024 * 1024
"""The limit for the bodies of all waiting queries."""
BYTES_PER_CLIENT_MAX: Final = BYTES_MAX // 4
SLICE_S_MAX: Final = 0.01
"""Reading yields to the event loop after this long."""
INDEX_PAUSE_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class _Waiting:
    query: Query
    body: QueryBody
    then: Callable[[int, int, bytes], None]


class ReadQueue:
    """The queries that wait for their turn at the store. `charge` gets the time of each."""

    def __init__(
        self, store: Store, charge: Callable[[bytes, float], None] = lambda _client, _cost_s: None
    ) -> None:
        self._charge = charge
        self._store = store
        self._queues: OrderedDict[bytes, deque[_Waiting]] = OrderedDict()
        self._held: Counter[bytes] = Counter()
        self._held_bytes: Counter[bytes] = Counter()
        self._filled = asyncio.Event()

    def admits(self, query: Query) -> bool:
        """True if this client may queue another query."""
        client, room = query.client, shares_of(self._store.record).room
        return (
            room(self._held, client, QUERIES_PER_CLIENT_MAX, QUERIES_MAX) > 0
            and self._held.total() < QUERIES_MAX
            and room(self._held_bytes, client, BYTES_PER_CLIENT_MAX, BYTES_MAX) >= len(query.body)
            and self._held_bytes.total() + len(query.body) <= BYTES_MAX
        )

    def hold(self, query: Query) -> None:
        """Count an incoming query, until `leave`."""
        self._held[query.client] += 1
        self._held_bytes[query.client] += len(query.body)

    def leave(self, query: Query) -> None:
        """Stop counting a query that was answered or dropped."""
        self._held[query.client] -= 1
        self._held_bytes[query.client] -= len(query.body)
        if not self._held[query.client]:
            del self._held[query.client], self._held_bytes[query.client]

    def enter(self, query: Query, body: QueryBody, then: Callable[[int, int, bytes], None]) -> None:
        """Queue a counted query. `then` gets the index, the revision and the encoded results."""
        owner = shares_of(self._store.record).owner(query.client)
        self._queues.setdefault(owner, deque()).append(_Waiting(query, body, then))
        self._filled.set()

    async def run(self) -> None:
        """Answer the waiting queries, until cancelled."""
        self._filled.set()  # work may be left from before a restart
        while True:
            await self._filled.wait()
            self._filled.clear()
            since_s = time.monotonic()
            while self._queues:
                self._serve(self._next())
                if time.monotonic() - since_s > SLICE_S_MAX:
                    await asyncio.sleep(0)
                    since_s = time.monotonic()

    async def refresh_index(self) -> None:
        """Count keys in short slices until cancelled, so that a large count finds that done."""
        while True:
            has_more = self._refresh_slice()
            await asyncio.sleep(SLICE_S_MAX if has_more else INDEX_PAUSE_S)

    def _refresh_slice(self) -> bool:
        """Returns True if there is more to do."""
        until_s = time.monotonic() + SLICE_S_MAX
        while self._store.target is None and self._store.key_store.keys.index.refresh():
            if time.monotonic() >= until_s:
                return True
        return False

    def _next(self) -> _Waiting:
        """Serve one query of each client or site in turn."""
        client, queue = self._queues.popitem(last=False)
        waiting = queue.popleft()
        if queue:
            self._queues[client] = queue
        return waiting

    def _serve(self, waiting: _Waiting) -> None:
        self.leave(waiting.query)
        if self._store.target is not None or self._store.failed.state.pending:
            return  # this has changed since the query was admitted: the client asks elsewhere
        began_s = time.monotonic()
        revision, results = self._store.read(waiting.query.client, waiting.body.operations)
        waiting.then(self._store.applied_index, revision, results)
        self._charge(waiting.query.client, time.monotonic() - began_s)


def read_query(query: Query) -> QueryBody | tuple[RefusalReason, str]:
    """Decode a query's body. For an invalid one, return a reason code and a message."""
    if len(query.body) > MAX_QUERY_BYTES:
        return RefusalReason.TOO_LARGE, f"a query has at most {MAX_QUERY_BYTES} bytes: split it"
    try:
        body = decode_query_body(query.body)
    except msgspec.DecodeError as error:
        message = f"the body is not valid MessagePack for a QueryBody: {error}"
        return RefusalReason.MALFORMED, message
    if not 1 <= len(body.operations) <= MAX_QUERY_OPERATIONS:
        message = f"a query has 1 to {MAX_QUERY_OPERATIONS} reads, this one {len(body.operations)}"
        return RefusalReason.TOO_LARGE, message
    # A query bypasses the log. A write in it would change only this member, and its state would
    # diverge.
    transactions = [one for one in body.operations if type(one) is TxnRequest]
    if any(nests_too_deep(one) or not reads_only(one) for one in transactions):
        return RefusalReason.MALFORMED, "a query only reads: send writes in an envelope"
    return body
