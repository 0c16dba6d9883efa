"""Copies all keys from one store to another, for a migration between etcd and DWCP.

After a copy, `digest` hashes each store to show whether the two are equal. The keys with the prefix
`OWN_KEYS` hold the migration's own state, and are neither copied nor hashed.

Only differences are written, so an interrupted copy catches up quickly after a restart.
"""

from __future__ import annotations

import asyncio
import hashlib
import struct
import time
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from dwcp import errors
from dwcp_gateway.migrate.leases import LeaseCopier
from dwcp_gateway.migrate.stores import ALL_AFTER, FIRST_KEY, OWN_KEYS, EtcdApi, header_of, pages
from dwcp_gateway.proto import rpc_pb2 as pb
from dwcp_gateway.proto.kv_pb2 import KeyValue
from dwcp_protocol.messages.codes import Code

OPERATIONS_MAX: Final = 120
"""The maximum number of operations in one of our transactions. etcd and DWCP allow 128."""
TRANSACTION_BYTES: Final = 1024 * 1024
"""The size limit for one transaction. An operation above this size gets its own transaction."""
_LENGTHS: Final = struct.Struct(">LLq")


@dataclass
class CopyProgress:
    """The progress of a copy or a comparison, in keys."""

    total: int = 0
    done: int = 0
    began_s: float = field(default_factory=time.monotonic)

    def text(self) -> str:
        """The progress, the speed and the remaining time."""
        rate = self.done / max(time.monotonic() - self.began_s, 0.001)
        percent = 100 * self.done // max(self.total, 1)
        left_s = (self.total - self.done) / max(rate, 0.001)
        return (
            f"{self.done:,} of {self.total:,} keys ({percent}%), {rate:,.0f} keys/s, "
            f"{left_s:.0f} s left"
        )


async def copy_keys(
    leader: EtcdApi, follower: EtcdApi, leases: LeaseCopier, progress: CopyProgress
) -> int:
    """Make the follower's keys match the leader's current revision, and return that revision.

    Raises errors.DWCPError. The error code is OUT_OF_RANGE if the leader compacts that revision
    during the copy.
    """
    revision = (await header_of(leader)).revision
    begin = FIRST_KEY
    async for page in pages(leader, revision):
        # Take the total from the first page. On later pages, `count` omits the keys already read.
        if not progress.total:
            progress.total = page.count
        end = page.kvs[-1].key + b"\0" if page.more else ALL_AFTER
        current = [
            kv async for other_page in pages(follower, key=begin, end=end) for kv in other_page.kvs
        ]
        for lease_id in {kv.lease for kv in page.kvs}:
            await leases.ensure(lease_id)
        changes = [change async for change in _differences(page.kvs, current, leases)]
        await asyncio.gather(
            *(follower.call("KV.Txn", pb.TxnRequest(success=part)) for part in split(changes))
        )
        begin = end
        progress.done += len(page.kvs)
    return revision


async def _differences(
    wanted: Iterable[KeyValue], current: Iterable[KeyValue], leases: LeaseCopier
) -> AsyncIterator[pb.RequestOp]:
    """The operations that make `current` equal to `wanted`."""
    left = {kv.key: kv for kv in current if not kv.key.startswith(OWN_KEYS)}
    for kv in wanted:
        if kv.key.startswith(OWN_KEYS):
            continue
        lease = await leases.ensure(kv.lease)
        existing = left.pop(kv.key, None)
        if existing is None or (existing.value, existing.lease) != (kv.value, lease):
            yield put(kv.key, kv.value, lease)
    for key in left:
        yield delete(key)


def put(key: bytes, value: bytes, lease: int = 0) -> pb.RequestOp:
    """A put, as an operation of a transaction."""
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))


def delete(key: bytes) -> pb.RequestOp:
    """The deletion of a key, as an operation of a transaction."""
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))


def split(operations: Sequence[pb.RequestOp]) -> Iterator[list[pb.RequestOp]]:
    """Split operations into parts that each fit into one transaction."""
    part: list[pb.RequestOp] = []
    part_bytes = 0
    for operation in operations:
        operation_bytes = operation.ByteSize()
        if part and (
            len(part) >= OPERATIONS_MAX or part_bytes + operation_bytes > TRANSACTION_BYTES
        ):
            yield part
            part = []
            part_bytes = 0
        part.append(operation)
        part_bytes += operation_bytes
    if part:
        yield part


@dataclass(frozen=True, slots=True)
class Digest:
    """A SHA-256 hash of a store's keys, values and lease ids at one revision."""

    revision: int
    keys: int
    sha256: str

    def equals(self, other: Digest) -> bool:
        """True if both stores have the same keys, values and leases."""
        return (self.keys, self.sha256) == (other.keys, other.sha256)


async def digest(store: EtcdApi, revision: int = 0) -> Digest:
    """The digest of a store at a revision; 0 is the newest. Raises errors.DWCPError."""
    sha256 = hashlib.sha256()
    keys = 0
    async for page in pages(store, revision):
        revision = revision or page.header.revision
        for kv in page.kvs:
            if not kv.key.startswith(OWN_KEYS):
                keys += 1
                # Hash the lengths too. Otherwise the pairs (ab, c) and (a, bc) would collide.
                sha256.update(_LENGTHS.pack(len(kv.key), len(kv.value), kv.lease))
                sha256.update(kv.key)
                sha256.update(kv.value)
    return Digest(revision, keys, sha256.hexdigest())


async def is_empty(store: EtcdApi) -> bool:
    """True if a store has no keys. Raises errors.DWCPError."""
    request = pb.RangeRequest(key=FIRST_KEY, range_end=ALL_AFTER, count_only=True)
    answer: pb.RangeResponse = await store.call("KV.Range", request)
    return answer.count == 0


def was_compacted(error: errors.DWCPError) -> bool:
    """True if a store no longer has the revision that was asked for."""
    return isinstance(error, errors.Refused) and error.code == Code.OUT_OF_RANGE
