"""Exports the cluster's keys as a snapshot that etcd can restore.

The gateway uses this to answer `etcdctl snapshot save`. The snapshot contains all keys at one
revision. The keys are fetched with ordinary range reads, so the replicas' answers are verified as
usual.

Older revisions are not included. If the snapshot is taken at revision 100, the restored etcd looks
as if it had been compacted at 100. Its first write gets revision 101.
"""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Iterator, Sequence
from typing import IO, Final

from dwcp.wire.operations import (
    KeyValue,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    RangeRequest,
)
from dwcp_gateway.backend import Backend
from dwcp_gateway.proto.lease_pb2 import Lease
from dwcp_gateway.services.bolt import write_database
from dwcp_gateway.services.messages import key_value
from dwcp_gateway.services.ranges import read_range

MEMORY_BYTES_MAX: Final = 16 * 1024 * 1024
"""Larger snapshots are buffered on disk."""
_HASHED_AT_ONCE: Final = 1024 * 1024
EMPTY_BUCKETS: Final = (
    b"alarm",
    b"auth",
    b"authRoles",
    b"authUsers",
    b"cluster",
    b"members",
    b"members_removed",
)


async def snapshot_file(backend: Backend) -> IO[bytes]:
    """Write a snapshot to a temporary file, which the caller must close. Raises DWCPError."""
    header, whole = await read_range(backend, RangeRequest(b"\0", b"\0"))
    revision = header.revision
    kvs = whole.kvs
    leases: dict[bytes, bytes] = {}
    for number in sorted({kv.lease for kv in kvs if kv.lease}):
        _, lifetime = await backend.ask(LeaseTimeToLiveRequest(number), LeaseTimeToLiveResponse)
        # Store at least 1 second, because etcd would treat a remaining time of 0 as the full TTL.
        lease = Lease(ID=number, TTL=lifetime.granted_ttl, RemainingTTL=max(lifetime.ttl, 1))
        leases[number.to_bytes(8, "big", signed=True)] = lease.SerializeToString()
    file = tempfile.SpooledTemporaryFile(MEMORY_BYTES_MAX)  # noqa: SIM115
    meta = {
        b"consistent_index": (1).to_bytes(8, "big"),
        b"finishedCompactRev": _revision_key(revision, 0),
        b"scheduledCompactRev": _revision_key(revision, 0),
        b"term": (1).to_bytes(8, "big"),
    }
    buckets = {name: iter(()) for name in EMPTY_BUCKETS} | {
        b"key": _history(kvs),
        b"lease": iter(sorted(leases.items())),
        b"meta": iter(sorted(meta.items())),
    }
    write_database(file, sorted(buckets.items()))
    # etcd expects the SHA-256 of the database at the end of a snapshot.
    file.seek(0)
    hashed = hashlib.sha256()
    while part := file.read(_HASHED_AT_ONCE):
        hashed.update(part)
    file.write(hashed.digest())
    return file


def _history(kvs: Sequence[KeyValue]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the entries of etcd's "key" bucket, sorted by revision.

    Keys that were written in the same revision get the sub-revisions 0, 1, 2, and so on.
    """
    last = 0
    sub = 0
    for kv in sorted(kvs, key=lambda kv: (kv.mod_revision, kv.key)):
        sub = sub + 1 if kv.mod_revision == last else 0
        last = kv.mod_revision
        yield _revision_key(last, sub), key_value(kv).SerializeToString()


def _revision_key(revision: int, sub: int) -> bytes:
    return revision.to_bytes(8, "big") + b"_" + sub.to_bytes(8, "big")
