"""The verifying client for programs without an event loop: the same calls, blocking."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from types import TracebackType
from typing import Any, Concatenate, Final, ParamSpec, Self, TypeVar, cast

from dwcp import errors
from dwcp.client import DEADLINE_MS, Client
from dwcp.identity import Ed25519Signer
from dwcp.lease import Lease
from dwcp.results import (
    WatchResponse,
)
from dwcp.watch import Watch
from dwcp.wire.records import EpochRecord, SignedGenesis
from dwcp.wire.watch import Filter

JOIN_S_MAX: Final = 10.0

_P = ParamSpec("_P")
_T = TypeVar("_T")


async def _next_of(watch: Watch) -> WatchResponse:
    return await anext(watch)


def _blocking(
    method: Callable[Concatenate[Client, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[SyncClient, _P], _T]:
    """Turn a method of Client into one of SyncClient, with its signature and documentation."""

    @wraps(method)
    def call(self: SyncClient, /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        return self._run(method(self._client, *args, **kwargs))

    call.__doc__ = (method.__doc__ or "").replace("await ", "")
    return cast("Callable[Concatenate[SyncClient, _P], _T]", call)


class SyncClient:
    """A client for programs without asyncio. Its methods block, and any thread may call them.

    Create one with `from_directory` or `connect`, and use it in `with`. It runs a `Client` on a
    thread of its own, and raises the same errors. It does not support documents.

    Example:
        >>> with dwcp.SyncClient.from_directory(".dwcp") as client:
        ...     client.put("colour", "blue")
        ...     print(client.get("colour").value)
        b'blue'
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None

    @classmethod
    def connect(
        cls,
        genesis: SignedGenesis | EpochRecord,
        key: Ed25519Signer,
        *,
        deadline_ms: int = DEADLINE_MS,
    ) -> Self:
        """Create a client from a genesis record and a key. It connects when `with` begins.

        Args:
            genesis: The cluster's first epoch record. A `SignedGenesis` is verified. A bare
                `EpochRecord` is trusted as it is.
            key: The private key of a client that `genesis` names.
            deadline_ms: How long each call waits for its answer by default, in milliseconds.

        Returns:
            A client that has not started yet.

        Raises:
            BadCluster: If `genesis` is invalid, or does not name `key` as a client's key.

        Example:
            >>> genesis = dwcp.Client.from_directory(".dwcp").genesis
            >>> key = dwcp.Ed25519Signer.load(Path(".dwcp/client.key"))
            >>> with dwcp.SyncClient.connect(genesis, key) as client:
            ...     client.put("colour", "blue")
        """
        return cls(Client.connect(genesis, key, deadline_ms=deadline_ms))

    @classmethod
    def from_directory(cls, data_dir: Path | str, *, deadline_ms: int = DEADLINE_MS) -> Self:
        """Create a client from the files in a directory. It connects when `with` begins.

        Args:
            data_dir: The directory of `dwcp up`, or a mounted client Secret.
            deadline_ms: How long each call waits for its answer by default, in milliseconds.

        Returns:
            A client that has not started yet.

        Raises:
            BadCluster: If a file is missing or invalid, or the key is not a client's key.

        Example:
            >>> with dwcp.SyncClient.from_directory(".dwcp") as client:
            ...     client.put("colour", "blue")
        """
        return cls(Client.from_directory(data_dir, deadline_ms=deadline_ms))

    def __enter__(self) -> Self:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="dwcp", daemon=True)
        self._thread.start()
        try:
            self._run(self._client.__aenter__())
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the session and all connections, and end the thread. So does the end of `with`.

        Raises:
            Nothing.

        Example:
            >>> with dwcp.SyncClient.from_directory(".dwcp") as client:
            ...     client.close()
            ...     client.get("colour")
            Traceback (most recent call last):
            dwcp.errors.ClientClosed: the client is not running: ...
        """
        if self._loop is None or self._thread is None:
            return
        loop, thread = self._loop, self._thread
        try:
            self._run(self._client.close())
        finally:
            self._loop = self._thread = None
            loop.call_soon_threadsafe(loop.stop)
            thread.join(JOIN_S_MAX)
            assert not thread.is_alive(), "the client's event loop did not stop"
            loop.close()

    put = _blocking(Client.put)
    get = _blocking(Client.get)
    range = _blocking(Client.range)
    delete = _blocking(Client.delete)
    txn = _blocking(Client.txn)
    execute = _blocking(Client.execute)
    command = _blocking(Client.command)
    compact = _blocking(Client.compact)
    store_status = _blocking(Client.store_status)
    lease_grant = _blocking(Client.lease_grant)
    lease_revoke = _blocking(Client.lease_revoke)
    lease_keep_alive = _blocking(Client.lease_keep_alive)
    lease_time_to_live = _blocking(Client.lease_time_to_live)
    leases = _blocking(Client.leases)
    list_documents = _blocking(Client.list_documents)
    access = _blocking(Client.access)
    set_access = _blocking(Client.set_access)

    @contextmanager
    def lease(self, ttl_s: int) -> Iterator[Lease]:
        """Hold a lease while a block runs: grant it, keep it alive, and revoke it at the end.

        Args:
            ttl_s: The time to live, in seconds. The cluster raises values below 2 to 2.

        Returns:
            A context manager that gives a `Lease`. Check for its loss with `lost.is_set()`.

        Raises:
            DWCPError: When the block begins, any error of `lease_grant`.

        Example:
            >>> with client.lease(10) as lease:
            ...     client.put("workers/me", "here", lease=lease.id)
            >>> client.get("workers/me") is None
            True
        """
        lease = self._client.lease(ttl_s)
        self._run(lease.__aenter__())
        try:
            yield lease
        finally:
            self._run(lease.__aexit__(None, None, None))

    @contextmanager
    def watch(
        self,
        key: str | bytes,
        range_end: str | bytes = b"",
        *,
        start_revision: int = 0,
        filters: Sequence[Filter] = (),
        prev_kv: bool = False,
    ) -> Iterator[Iterator[WatchResponse]]:
        """Watch one key, or a range of keys, for changes.

        Args:
            key: The key, or the first key of the range. Empty means the lowest possible key.
            range_end: The first key after the range, as in `range`. Empty means only `key`.
            start_revision: The first revision to report. 0 starts with the next change.
            filters: The kinds of events to leave out: `"NOPUT"`, `"NODELETE"`.
            prev_kv: Whether events include the key's previous version, unless it is compacted.

        Returns:
            A context manager that gives an iterator of `WatchResponse`. It blocks until there is
            a change.

        Raises:
            Compacted: While you iterate, if the next events have been compacted.
            Refused: If the range is empty, or this client may not read it.
            DWCPError: If the watch cannot start in time, or the client is not running.

        Example:
            >>> with client.watch("colour") as watch:
            ...     client.put("colour", "blue")
            ...     print(next(watch).events[0].kv.value)
            b'blue'
        """
        watch = self._client.watch(
            key, range_end, start_revision=start_revision, filters=filters, prev_kv=prev_kv
        )
        self._run(watch.__aenter__())
        try:
            yield iter(lambda: self._run(_next_of(watch)), None)
        finally:
            self._run(watch.__aexit__(None, None, None))

    @property
    def liars(self) -> Mapping[str, str]:
        """The members that provably lied to this client: each name with a description."""
        return self._client.liars

    @property
    def connected(self) -> Mapping[str, bool]:
        """The current members: each name with whether this client is connected to it."""
        return self._client.connected

    def _run(self, coroutine: Coroutine[Any, Any, _T]) -> _T:
        if self._loop is None:
            coroutine.close()
            raise errors.ClientClosed("the client is not running: use it inside `with`")
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()
