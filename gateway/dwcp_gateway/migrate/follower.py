"""Keeps a live copy of a store during a migration between etcd and DWCP.

This module first copies all keys of the leading store to the follower, at one revision. Then it
watches the leader, and applies each change in order.

The *position* is the last revision of the leader that has been copied completely. After a crash,
copying continues from there. The position is stored in the follower, under the key `POSITION`, in
the same transaction as the changes. So the position always matches the data, even after a crash.

Only this program should change the follower. Other changes can still happen: for example, a lease
may expire while this program is stopped. We notice such a change because the follower's revision is
higher than expected. We then compare all keys, and correct the differences.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AbstractContextManager, aclosing, suppress
from typing import Final

import msgspec

from dwcp import errors
from dwcp_gateway.migrate import key_copy
from dwcp_gateway.migrate.authentication import check_protected
from dwcp_gateway.migrate.endpoints import Sides
from dwcp_gateway.migrate.leases import LeaseCopier
from dwcp_gateway.migrate.stores import (
    ALL_AFTER,
    FIRST_KEY,
    OWN_KEYS,
    EtcdApi,
    MigrationError,
    ResponseQueue,
    header_of,
    open_stores,
    single_request,
)
from dwcp_gateway.proto import rpc_pb2 as pb
from dwcp_gateway.proto.kv_pb2 import Event
from dwcp_protocol.messages.codes import Code

POSITION: Final = OWN_KEYS + b"position"
RETRY_S: Final = 0.5
HISTORY_S: Final = 300.0
"""How long to keep the follower's old revisions. A read may still be using them."""
BYTES_WAITING_MAX: Final = 16 * 1024 * 1024
_PERMANENT: Final = (Code.INVALID_ARGUMENT, Code.PERMISSION_DENIED, Code.UNAUTHENTICATED)
_log = logging.getLogger(__name__)
_Changes = ResponseQueue[pb.WatchResponse | Exception]


class Position(msgspec.Struct, frozen=True):
    """The leader's cluster id and last copied revision. `revision` is 0 during the first copy."""

    cluster: int
    revision: int = 0

    def operation(self) -> pb.RequestOp:
        """The operation that stores this position."""
        return key_copy.put(POSITION, msgspec.json.encode(self))


class _ChangedError(Exception):
    """The follower has changed unexpectedly, so all keys must be compared."""


async def prepare(leader: EtcdApi, follower: EtcdApi) -> None:
    """Check that the follower can be used, and create the `POSITION` key if it is missing.

    The follower must either be empty or hold an earlier copy of the same leader.

    Raises MigrationError, errors.DWCPError.
    """
    cluster = (await header_of(leader)).cluster_id
    stored = await follower.call("KV.Range", pb.RangeRequest(key=POSITION))
    if stored.kvs:
        if msgspec.json.decode(stored.kvs[0].value, type=Position).cluster != cluster:
            raise MigrationError(
                f"{follower.name} has keys from another migration. Check the addresses of both "
                "stores. A new migration needs an empty cluster."
            )
        return
    if not await key_copy.is_empty(follower):
        raise MigrationError(
            f"{follower.name} already has keys, and a migration would delete them. Use an empty "
            f"cluster, or delete the keys first."
        )
    await follower.call("KV.Txn", pb.TxnRequest(success=[Position(cluster).operation()]))


class Follower:
    """Keeps the follower's keys and leases equal to the leader's.

    Each store numbers its revisions independently, so two numbers describe the latest copied state:

    - `revision` is the leader's number for that state. It is 0 while a full copy is running.
    - `own_revision` is the follower's number for the same state.
    """

    def __init__(self, leader: EtcdApi, follower: EtcdApi) -> None:
        self.leases = LeaseCopier(leader, follower, lambda revision: self.revision >= revision)
        self.progress = key_copy.CopyProgress()
        self.revision = 0
        self.own_revision = 0
        self.problem = ""
        """The reason why copying has stopped, or "" while copying works."""
        self._leader = leader
        self._follower = follower
        self._cluster = 0
        self._written_at = 0
        """The follower's revision at which the position was written."""
        self._compare_all = False
        self._comparisons = 0
        self._advanced = asyncio.Event()
        self._waiting: _Changes = ResponseQueue(BYTES_WAITING_MAX)
        self._reading: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Keep copying until cancelled. Raises MigrationError if retrying cannot help."""
        tasks = [asyncio.create_task(work) for work in (self.leases.run(), self._compact())]
        try:
            while True:
                try:
                    if self._reading is None:
                        # If the leader requires a login, the follower must require one too.
                        await check_protected(self._leader, self._follower)
                        if not await self._resume():
                            await self._copy()
                        self.listen(self.revision)
                    await self._follow()
                except (errors.DWCPError, _ChangedError) as error:
                    self._handle_error(error)
                await asyncio.sleep(RETRY_S)
        finally:
            for task in tasks:
                task.cancel()

    def listen(self, revision: int) -> None:
        """Start to collect the leader's changes after `revision`.

        `run` does this when needed. Calling `listen` in advance lets `run` start faster.
        """
        self._waiting = ResponseQueue(BYTES_WAITING_MAX)
        self._reading = asyncio.create_task(self._read(self._waiting, revision + 1))

    def stop_listening(self) -> None:
        """Undo `listen`."""
        if self._reading is not None:
            self._reading.cancel()
            self._reading = None

    def start_at(self, position: Position, written_at: int) -> None:
        """Start from `position`, which was stored at the follower's revision `written_at`."""
        self._cluster = position.cluster
        self._advance(position.revision, written_at)

    async def reached(self, revision: int) -> None:
        """Wait until the follower has everything up to a revision of the leader."""
        while self.revision < revision:
            advanced = self._advanced
            await advanced.wait()

    async def digests(self) -> tuple[key_copy.Digest, key_copy.Digest]:
        """Hash the leader and the follower at the last copied state. Raises errors.DWCPError."""
        self._comparisons += 1
        try:
            return await asyncio.gather(
                key_copy.digest(self._leader, self.revision),
                key_copy.digest(self._follower, self.own_revision),
            )
        finally:
            self._comparisons -= 1

    async def _compact(self) -> None:
        """Compact the follower regularly, so that old revisions don't fill up its storage."""
        while True:
            revision = self.own_revision
            await asyncio.sleep(HISTORY_S)
            if revision and not self._comparisons:  # a large store takes long to compare
                with suppress(errors.DWCPError):  # the next round tries again
                    request = pb.CompactionRequest(revision=revision)
                    await self._follower.call("KV.Compact", request)

    def _handle_error(self, error: Exception) -> None:
        was_compacted = isinstance(error, errors.DWCPError) and key_copy.was_compacted(error)
        if was_compacted or isinstance(error, _ChangedError):
            self._compare_all = True
        elif isinstance(error, errors.Refused) and error.code in _PERMANENT:
            raise MigrationError(f"{error}: correct this, and start again") from error
        if self.problem != str(error):
            _log.warning("the copy stopped, and will continue: %s", error)
        self.problem = str(error)

    def _advance(self, revision: int, own_revision: int) -> None:
        self.revision = revision
        self.own_revision = own_revision
        self._written_at = own_revision
        self.problem = ""
        self._advanced.set()
        self._advanced = asyncio.Event()

    async def _resume(self) -> bool:
        """Load the stored position. Returns False if all keys have to be compared first."""
        self._cluster = (await header_of(self._leader)).cluster_id
        # `prepare` normally runs at startup, but the follower may have been unreachable then.
        await prepare(self._leader, self._follower)
        stored = await self._follower.call("KV.Range", pb.RangeRequest(key=POSITION))
        position = msgspec.json.decode(stored.kvs[0].value, type=Position)
        self._written_at = stored.kvs[0].mod_revision
        was_changed_by_others = stored.header.revision > self._written_at
        if self._compare_all or not position.revision or was_changed_by_others:
            return False
        self._advance(position.revision, self._written_at)
        return True

    async def _copy(self) -> None:
        """Make all keys equal at one revision."""
        self.revision = 0
        self.progress = key_copy.CopyProgress()
        await self.leases.copy_new()
        revision = await key_copy.copy_keys(
            self._leader, self._follower, self.leases, self.progress
        )
        own_revision = await self._write([self._position(revision)])
        self._advance(revision, own_revision)
        self._compare_all = False

    async def _follow(self) -> None:
        """Apply changes as they happen. Raises errors.DWCPError, _ChangedError."""
        try:
            while True:
                batch = [await self._waiting.get()]
                while not self._waiting.empty():
                    batch.append(await self._waiting.get())
                events: list[Event] = []
                revision = 0
                for answer in batch:
                    if isinstance(answer, Exception):
                        raise answer
                    events += (
                        event for event in answer.events if event.kv.mod_revision > self.revision
                    )
                    revision = answer.header.revision
                if events:
                    await self._apply(events)
                elif revision > self.revision:  # the leader has a new revision without events
                    self._advance(revision, self.own_revision)
        finally:
            self.stop_listening()

    async def _read(self, waiting: _Changes, start: int) -> None:
        """Put the leader's changes into the queue. If the watch fails, queue the error too."""
        try:
            async with aclosing(self._changes(start)) as changes:
                async for answer in changes:
                    await waiting.put(answer)
        except Exception as error:  # noqa: BLE001 raised again where changes are applied
            await waiting.put(error)

    async def _changes(self, start: int) -> AsyncGenerator[pb.WatchResponse]:
        """Yield the leader's changes in order, in whole revisions. Raises errors.DWCPError."""
        create = pb.WatchCreateRequest(
            key=FIRST_KEY,
            range_end=ALL_AFTER,
            start_revision=start,
            progress_notify=True,
        )
        answers = self._leader.stream(
            "Watch.Watch", single_request(pb.WatchRequest(create_request=create))
        )
        async with aclosing(answers):
            async for answer in answers:
                if answer.canceled:
                    raise errors.Compacted(answer.compact_revision)
                # Skip the response that confirms the new watch. It has the leader's newest revision
                # but no events, so `_follow` would wrongly conclude that we have caught up.
                if not answer.created:
                    yield answer
        raise errors.Indeterminate(f"{self._leader.name} ended the watch")

    async def _apply(self, events: Sequence[Event]) -> None:
        """Write the newest state of each changed key, together with the new position."""
        newest = {event.kv.key: event for event in events}
        changes = [
            await self._change(event)
            for key, event in newest.items()
            if not key.startswith(OWN_KEYS)
        ]
        revision = events[-1].kv.mod_revision
        *parts, last = key_copy.split([*changes, self._position(revision)])
        await asyncio.gather(*(self._write(part) for part in parts))
        own_revision = await self._write(last)
        # Each of our transactions raises the revision by at most one. A larger increase means that
        # somebody else has written to the follower.
        if own_revision > self.own_revision + len(parts) + 1:
            raise _ChangedError(f"{self._follower.name} was changed by somebody else")
        self._advance(revision, own_revision)

    async def _change(self, event: Event) -> pb.RequestOp:
        if event.type == Event.DELETE:
            return key_copy.delete(event.kv.key)
        lease = await self.leases.ensure(event.kv.lease)
        return key_copy.put(event.kv.key, event.kv.value, lease)

    def _position(self, revision: int) -> pb.RequestOp:
        return Position(self._cluster, revision).operation()

    async def _write(self, operations: Sequence[pb.RequestOp]) -> int:
        """Write to the follower, and return its new revision.

        The write fails if the position has changed since we last stored or loaded it. This guards
        against a second copying process. It also guards against our own old writes, which may still
        arrive after they have timed out.
        """
        unmoved = pb.Compare(key=POSITION, target=pb.Compare.MOD, mod_revision=self._written_at)
        request = pb.TxnRequest(compare=[unmoved], success=operations)
        answer = await self._follower.call("KV.Txn", request)
        if not answer.succeeded:
            raise errors.Indeterminate("another process is copying to the same store")
        revision: int = answer.header.revision
        return revision


async def copy_once(
    sides: Sides,
    report: Callable[[str], None],
    report_every_s: float,
    comparing: AbstractContextManager[None],
) -> tuple[key_copy.Digest, int]:
    """Copy etcd's keys and leases to DWCP, and then compare the two stores.

    `report` is called with progress messages. `comparing` is a context manager that is entered for
    the duration of the comparison.

    Returns `(digest, lease_count)`, where `digest` is the hash of etcd's keys. Raises
    MigrationError, errors.DWCPError.
    """
    async with open_stores(sides) as (etcd, dwcp):
        await prepare(etcd, dwcp)
        follower = Follower(etcd, dwcp)
        following = asyncio.create_task(follower.run())
        tasks = [following, asyncio.create_task(_report(follower, report, report_every_s))]
        try:
            newest = (await header_of(etcd)).revision
            reaching = asyncio.create_task(follower.reached(newest))
            tasks.append(reaching)
            await asyncio.wait((following, reaching), return_when=asyncio.FIRST_COMPLETED)
            if following.done():
                following.result()  # raises the task's error
            # Copy the leases explicitly. If an earlier run has already copied all keys, the wait
            # above ends at once, before `follower.run` has had time to copy any new leases.
            await follower.leases.copy_new()
            with comparing:
                source, target = await follower.digests()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
    if not source.equals(target):
        raise MigrationError(
            f"the sides differ: etcd has {source.keys:,} keys (SHA-256 {source.sha256}), DWCP "
            f"{target.keys:,} ({target.sha256}). Is another client writing to DWCP? Run this again."
        )
    return source, len(follower.leases)


async def _report(follower: Follower, report: Callable[[str], None], every_s: float) -> None:
    while not follower.revision:
        if follower.progress.total:
            report(follower.problem or follower.progress.text())
        await asyncio.sleep(every_s)
