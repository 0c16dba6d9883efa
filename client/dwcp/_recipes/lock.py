"""Distributed locks and leader elections, for `Client.lock` and `Client.election`.

Each candidate takes a lease, and writes a key with that lease under the lock's name. The oldest key
holds the lock (lock_queue.py). Revoking the lease deletes the key, and so releases the lock. If the
holder crashes, its lease expires with the same effect.
"""

import asyncio
import logging
import os
import socket
from collections.abc import AsyncIterator
from types import TracebackType
from typing import Any, Final, Self

from dwcp import errors
from dwcp._api.calls import Calls
from dwcp._api.lease import LeaseKeeper, LostSignal
from dwcp._driver.driver import driver_of
from dwcp._kv import rights
from dwcp._kv.results import Header
from dwcp._kv.txn import Condition
from dwcp._recipes import lock_queue
from dwcp_protocol.arguments import checked
from dwcp_protocol.keys import as_bytes, key_range
from dwcp_protocol.messages.codes import Code
from dwcp_protocol.messages.operations import KeyValue, Operation, PutRequest
from dwcp_protocol.messages.reasons import Reason
from dwcp_runtime.text.rights_wording import keys_text

TTL_S: Final = 10
RETRY_S: Final = 0.1

_log = logging.getLogger("dwcp")


class _RetryingStore:
    """A store that repeats each request until the cluster answers."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def watch(self, *keys: Any, **options: Any) -> Any:
        return driver_of(self._calls).watch(*keys, **options)

    async def ask[Response](
        self, operation: Operation, kind: type[Response]
    ) -> tuple[Header, Response]:
        while True:
            try:
                return await driver_of(self._calls).ask(operation, kind)
            except lock_queue.NO_ANSWER as error:
                _log.warning("a lock or election is waiting for the cluster: %s", error)
                await asyncio.sleep(RETRY_S)


class Lock:
    """A lock that is held as long as an `async with` block runs. Get one from `Client.lock`.

    Callers get the lock in the order in which they asked. The lock is not reentrant. A waiter keeps
    its place in the queue during an outage. If its lease expires, the waiter joins the queue again.

    A holder can lose the lock at any moment, for example if its process is paused. The block keeps
    running even then. So make writes to the cluster conditional on `guard`. When you write to
    another system, send `token` along, so that the system can refuse a former holder.

    Leaving the block raises `LockLost` if the lock was lost, or may have been lost during an
    outage. If the block is already raising another exception, a note about the loss is added to
    that exception instead.

    Attributes:
        token: The fencing token: a number that is higher for each later holder. It is 0 before the
            block begins.
        key: The holder's key, `<name>/<lease ID>`. It is empty before the block begins.
            The value stored under this key contains the holder's host name and process ID.
        lost: An `asyncio.Event` that is set when the lease has ended or the key was deleted. If the
            cluster is unreachable, the event is set as a precaution, before the lease can expire.

    Example:
        >>> async with client.lock("locks/report") as first:
        ...     print(first.lost.is_set())
        False
        >>> async with client.lock("locks/report") as second:
        ...     print(second.token > first.token)
        True
    """

    def __init__(
        self, calls: Calls, name: bytes, value: bytes, ttl_s: int, timeout_ms: int | None
    ) -> None:
        if not name:
            raise ValueError("a lock or election needs a name that is not empty")
        self.token = 0
        self.key = b""
        self.lost = LostSignal()
        self._calls = calls
        self._store = _RetryingStore(calls)
        self._name = name
        self._value = value
        self._ttl_s = ttl_s
        self._label = repr(name.decode(errors="backslashreplace"))
        self._timeout_s = None if timeout_ms is None else max(timeout_ms, 0) / 1000
        self._own: KeyValue | None = None
        self._monitor: asyncio.Task[None] | None = None
        self._keeper: LeaseKeeper
        self._is_entered = False

    @property
    def guard(self) -> Condition:
        """A condition for `txn` and `update`. It is true until the lock is lost or released."""
        own = self._held()
        return Condition(lock_queue.created_at(own.key, own.create_revision))

    async def __aenter__(self) -> Self:
        if self._is_entered:
            raise RuntimeError(f"{self._label} is in use: get a new object for each block")
        self._keeper = self._new_keeper()
        self._is_entered = True
        try:
            async with asyncio.timeout(self._timeout_s or None):
                while not await self._acquire():
                    await self._keeper.stop()
                    self._keeper = self._new_keeper()
        except BaseException as error:
            if isinstance(error, TimeoutError):
                self._keeper.revoke()  # in the background, because the timeout has already passed
            await self._release()
            if isinstance(error, TimeoutError):
                message = f"{self._label} was not acquired within {self._timeout_s:g} s"
                raise errors.NotAcquired(message) from None
            if isinstance(error, errors.Refused) and error.reason == Reason.PERMISSION_DENIED:
                keys = keys_text(*key_range(None, b"", self._name + b"/"))
                record = driver_of(self._calls).record
                raise rights.denied(f"to read and write {keys}", record) from None
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self._release()
        self._keeper.report_loss(error)

    def _new_keeper(self) -> LeaseKeeper:
        return LeaseKeeper(driver_of(self._calls), self._ttl_s, self.lost, self._label)

    def _held(self) -> KeyValue:
        if self._own is None:
            raise RuntimeError(f"{self._label} has not been acquired: enter its block first")
        return self._own

    async def _acquire(self) -> bool:
        """Wait in the queue with a new lease. Returns False if the place in the queue was lost."""
        store = driver_of(self._calls) if self._timeout_s == 0 else self._store
        value = self._value or os.fsencode(f"{socket.gethostname()}, pid {os.getpid()}")
        await self._keeper.start()
        try:
            own, revision, before = await lock_queue.join(store, self._name, self._keeper.id, value)
        except errors.Refused as refused:
            if refused.code == Code.NOT_FOUND:  # the lease has already expired
                return False
            raise
        while True:
            if before is None:
                return False
            if before is not own:
                self._check_can_wait_for(before)
                await lock_queue.wait_for_change(store, before.key, after=revision)
            elif self._keeper.is_fresh:
                break
            else:  # we are first in the queue, but our lease may have expired meanwhile
                await self._keeper.renew()
            revision, before = await lock_queue.position(store, self._name, own)
        # The token is the revision at which we got the lock. `etcdctl lock` chooses its token
        # (ETCD_LOCK_REV) in the same way. So tokens keep growing even if some holders use etcdctl.
        self._own = own
        self.key = own.key
        self.token = revision
        self.lost.clear()
        self._monitor = asyncio.create_task(self._watch_key(own, revision), name="dwcp-lock")
        return True

    def _check_can_wait_for(self, before: KeyValue) -> None:
        if not before.lease:
            raise errors.Refused(
                Code.FAILED_PRECONDITION,
                f"{self._label} would never be free, because the key "
                f"{before.key.decode(errors='backslashreplace')!r} has no lease: "
                "choose a name that has no other keys below it",
            )
        if self._timeout_s == 0:
            raise errors.NotAcquired(f"{self._label} is held by another caller")

    async def _watch_key(self, own: KeyValue, revision: int) -> None:
        """Set `lost` when the key is deleted, or cannot be watched any more."""
        try:
            while not await lock_queue.wait_for_change(self._store, own.key, after=revision):
                revision, before = await lock_queue.position(self._store, self._name, own)
                if before is None:
                    break
        except errors.DWCPError as error:
            if not self.lost.is_set():  # closing the client sets `lost` too, and needs no warning
                _log.warning("%s counts as lost: %s", self._label, error)
        self.lost.set()

    async def _release(self) -> None:
        """Revoke the lease, which deletes our key.

        A delayed request cannot create the key afterwards, because the key needs the lease.
        """
        if self._monitor is not None:
            self._monitor.cancel()
        try:
            await self._keeper.stop()
        finally:
            self._is_entered = False


@checked
class Election(Lock):
    """An election of one leader among several programs. Get one from `Client.election`.

    `async with` waits until this candidate is the leader. The leader resigns when the block ends.
    An election is a `Lock` whose holder publishes a value, such as its address. `leader` and
    `observe` also work without `async with`.

    Attributes:
        token: The fencing token: a number that is higher for each later leader.
        key: The leader's key, `<name>/<lease ID>`.
        lost: An `asyncio.Event` that is set when this candidate may no longer be the leader.

    Example:
        >>> async with client.election("elections/scheduler", "10.0.0.7"):
        ...     print((await client.election("elections/scheduler").leader()).value)
        b'10.0.0.7'
    """

    async def proclaim(self, value: str | bytes) -> None:
        """Publish a new value, and stay the leader.

        Args:
            value: The value. A string is encoded as UTF-8.

        Raises:
            LockLost: If this candidate is no longer the leader.
            DWCPError: If there is no valid answer in time, or the client is not running.

        Example:
            >>> async with client.election("elections/scheduler", "starting") as election:
            ...     await election.proclaim("ready")
            ...     print((await election.leader()).value)
            b'ready'
        """
        own = self._held()
        put = PutRequest(own.key, as_bytes(value), own.lease)
        result = await self._calls.txn([self.guard], [put])
        if not result.succeeded:
            raise errors.LockLost(f"this candidate is no longer the leader of {self._label}")

    async def leader(self) -> KeyValue | None:
        """Get the current leader.

        Returns:
            The leader's key with its value, or None if there is no candidate.

        Raises:
            DWCPError: If there is no valid answer in time, or the client is not running.

        Example:
            >>> await client.election("elections/scheduler").leader() is None
            True
        """
        _, leader = await lock_queue.first(driver_of(self._calls), self._name)
        return leader

    async def observe(self) -> AsyncIterator[KeyValue | None]:
        """Watch the leader and its value. During an outage, the iterator waits for the cluster.

        Returns:
            An iterator that yields the result of `leader` immediately, and again after each change.
            If changes happen in quick succession, it may yield only the last result.

        Raises:
            DWCPError: If this client may not read the election's keys, or is not running.

        Example:
            >>> leaders = client.election("elections/scheduler").observe()
            >>> await anext(leaders) is None
            True
            >>> async with client.election("elections/scheduler", "10.0.0.7"):
            ...     print((await anext(leaders)).value)
            b'10.0.0.7'
        """
        async for _, leader in lock_queue.observe(self._store, self._name):
            yield leader
