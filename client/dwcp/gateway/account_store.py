"""Stores the accounts in the cluster. Every gateway watches them and can change them.

Gateways hide their key, like all keys that start with 16 bytes of 255. These keys sort last, so
hiding them only shortens an interval.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, TypeVar

import msgspec

from dwcp import errors
from dwcp.client import Client
from dwcp.gateway.accounts import Accounts, Change
from dwcp.gateway.tokens import NO_NAME, Tokens
from dwcp.wire.operations import (
    Compare,
    DeleteRangeRequest,
    KeyValue,
    Operation,
    PutRequest,
    RangeRequest,
    TxnOperation,
    TxnRequest,
)

HIDDEN: Final = b"\xff" * 16
"""This key and all later ones are hidden from etcd's clients."""
KEY: Final = HIDDEN + b"dwcp/accounts"
RETRY_S: Final = 0.5
TRIES: Final = 20
RESERVED: Final = "keys that begin with 16 bytes of 255 are reserved for the gateway"
_INTERVALS: Final = (RangeRequest, DeleteRangeRequest)
_Interval = TypeVar("_Interval", bound=RangeRequest | DeleteRangeRequest | Compare)
_log = logging.getLogger(__name__)


class AccountStore:
    """The cluster's current accounts. `run` keeps them up to date until it is cancelled."""

    def __init__(self, client: Client, timeout_ms: int, secret: bytes) -> None:
        self._client = client
        self._timeout_ms = timeout_ms
        self._known = asyncio.Event()
        self.accounts = Accounts()
        """The latest known accounts."""
        self.tokens = Tokens(self._stored, secret)

    @property
    def is_known(self) -> bool:
        """True once the accounts have been read."""
        return self._known.is_set()

    async def known(self) -> None:
        """Wait until the accounts have been read. Raises errors.TimedOut."""
        try:
            async with asyncio.timeout(self._timeout_ms / 1000):
                await self._known.wait()
        except TimeoutError:
            raise errors.TimedOut("the cluster's users can't be read") from None

    async def run(self) -> None:
        """Follow every change."""
        while True:
            try:
                await self._follow()
            except errors.Compacted:
                continue
            except errors.Refused:
                # the gateway's client may not read the accounts, so this gateway has none
                self._take(None)
            except errors.DWCPError as error:
                _log.info("the cluster's users can't be read now: %s", error)
            await asyncio.sleep(RETRY_S)

    def user_of(self, token: str, common_name: str) -> str:
        """Identify a caller by its token, or else its certificate. Raises errors.Refused."""
        if token:
            return self.tokens.holder(token)
        if common_name not in self.accounts.users:
            raise errors.Refused(errors.INVALID_ARGUMENT, NO_NAME)
        return common_name

    async def change(self, change: Change) -> int:
        """Change the newest accounts, and return the revision. Raises errors.DWCPError."""
        for _ in range(TRIES):
            found = await self._client.range(KEY, timeout_ms=self._timeout_ms)
            before = found.kvs[0] if found.kvs else None
            self._take(before)
            after = change(self.accounts)
            if after is self.accounts:
                return found.revision
            unchanged = Compare(KEY, "MOD", mod_revision=before.mod_revision if before else 0)
            put = PutRequest(KEY, msgspec.json.encode(after))
            done = await self._client.txn([unchanged], [put], timeout_ms=self._timeout_ms)
            if done.succeeded:
                self.accounts = after
                return done.revision
        raise errors.TimedOut("too many concurrent changes of users and roles: try again")

    def _stored(self, name: str) -> str:
        user = self.accounts.users.get(name)
        return "" if user is None else user.password

    async def _follow(self) -> None:
        found = await self._client.range(KEY)
        self._take(found.kvs[0] if found.kvs else None)
        async with self._client.watch(KEY, start_revision=found.revision + 1) as watch:
            async for news in watch:
                for event in news.events:
                    self._take(event.kv if event.type == "PUT" else None)

    def _take(self, kv: KeyValue | None) -> None:
        found = Accounts() if kv is None else msgspec.json.decode(kv.value, type=Accounts)
        if kv is None or found.revision >= self.accounts.revision:  # ignore older versions
            self.accounts = found
        self._known.set()


@asynccontextmanager
async def open_accounts(
    client: Client, timeout_ms: int, secret: bytes
) -> AsyncIterator[AccountStore]:
    """Watch the cluster's accounts until the block ends. `secret` signs tokens."""
    store = AccountStore(client, timeout_ms, secret)
    following = asyncio.create_task(store.run())
    try:
        yield store
    finally:
        following.cancel()
        await asyncio.wait([following])
        store.tokens.close()


# --- what etcd's clients see -----------------------------------------------------------------


def visible(operation: Operation) -> Operation:
    """The operation without the hidden keys. Raises errors.Refused when it names one of them."""
    if type(operation) is PutRequest:
        visible_end(operation.key, b"")
    elif isinstance(operation, _INTERVALS):
        return _clipped(operation)
    elif type(operation) is TxnRequest:
        compare = tuple(map(_clipped, operation.compare))
        return TxnRequest(compare, _visible(operation.success), _visible(operation.failure))
    return operation


def _clipped(interval: _Interval) -> _Interval:
    range_end = visible_end(interval.key, interval.range_end)
    if range_end == interval.range_end:
        return interval
    return msgspec.structs.replace(interval, range_end=range_end)


def _visible(operations: tuple[TxnOperation, ...]) -> tuple[TxnOperation, ...]:
    return tuple(map(visible, operations))  # type: ignore[arg-type]


def visible_end(key: bytes, range_end: bytes) -> bytes:
    """Where an interval ends for etcd's clients. Raises errors.Refused for a hidden key."""
    if not range_end:
        if key >= HIDDEN:
            raise errors.Refused(errors.PERMISSION_DENIED, RESERVED)
        return range_end
    return HIDDEN if range_end == b"\0" or range_end > HIDDEN else range_end
