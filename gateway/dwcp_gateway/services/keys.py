"""etcd's KV and Lease services."""

from __future__ import annotations

import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator
from math import inf
from typing import Final

from dwcp.wire.operations import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    PutResponse,
    TxnResponse,
)
from dwcp_gateway.backend import Backend
from dwcp_gateway.proto import rpc_pb2 as pb
from dwcp_gateway.services import messages
from dwcp_gateway.services.maintenance import wait_for_status
from dwcp_gateway.services.pipeline import pipelined
from dwcp_gateway.services.ranges import is_list, read_list, read_range

WAITS_PER_TTL: Final = 40
REMEMBERED_LEASES_MAX: Final = 131_072


async def get(backend: Backend, m: pb.RangeRequest) -> pb.RangeResponse:
    """KV.Range."""
    asked = messages.range_of(m)
    if is_list(asked):
        return pb.RangeResponse.FromString(b"".join(await read_list(backend, asked)))
    header, result = await read_range(backend, asked)
    return messages.range_response(result, backend.header(header.revision))


async def put(backend: Backend, m: pb.PutRequest) -> pb.PutResponse:
    """KV.Put."""
    header, result = await backend.ask(messages.put_of(m), PutResponse)
    return messages.put_response(result, backend.header(header.revision))


async def delete(backend: Backend, m: pb.DeleteRangeRequest) -> pb.DeleteRangeResponse:
    """KV.DeleteRange."""
    header, result = await backend.ask(messages.delete_of(m), DeleteRangeResponse)
    return messages.delete_response(result, backend.header(header.revision))


async def txn(backend: Backend, m: pb.TxnRequest) -> pb.TxnResponse:
    """KV.Txn."""
    header, result = await backend.ask(messages.txn_of(m), TxnResponse)
    return messages.txn_response(result, backend.header(header.revision))


async def compact(backend: Backend, m: pb.CompactionRequest) -> pb.CompactionResponse:
    """KV.Compact."""
    header, _ = await backend.ask(CompactionRequest(m.revision), CompactionResponse)
    if m.physical:
        await wait_for_status(backend, lambda status: status.freed_revision >= m.revision)
    return pb.CompactionResponse(header=backend.header(header.revision))


def random_lease_id() -> int:
    """An id that other users cannot guess. Whoever knows it can use a lease that has no keys."""
    return 1 + secrets.randbelow(2**63 - 1)


async def grant(backend: Backend, m: pb.LeaseGrantRequest) -> pb.LeaseGrantResponse:
    """Lease.LeaseGrant."""
    now_s = time.monotonic()
    request = LeaseGrantRequest(m.TTL, m.ID or random_lease_id())
    header, result = await backend.ask(request, LeaseGrantResponse)
    # Its stream does not know the TTL yet.
    is_long = result.ttl / WAITS_PER_TTL >= backend.limits.renewal_wait_s_max
    _note_renewal(backend, result.id, now_s, result.ttl if is_long else 0)
    return pb.LeaseGrantResponse(
        header=backend.header(header.revision), ID=result.id, TTL=result.ttl
    )


async def revoke(backend: Backend, m: pb.LeaseRevokeRequest) -> pb.LeaseRevokeResponse:
    """Lease.LeaseRevoke."""
    header, _ = await backend.ask(LeaseRevokeRequest(m.ID), LeaseRevokeResponse)
    return pb.LeaseRevokeResponse(header=backend.header(header.revision))


def keep_alive(
    backend: Backend, requests: AsyncIterator[pb.LeaseKeepAliveRequest]
) -> AsyncGenerator[pb.LeaseKeepAliveResponse, None]:
    """Lease.LeaseKeepAlive: an answer for each request. Clients renew all leases on one stream.

    A log entry costs as much as dozens of renewals, so a renewal may wait for others. It waits:

    - only while its lease is known to have half of its TTL left.
    - no longer than the caller has paused since its last answer. So a caller that renews one lease
      after another does not wait, and neither does one that opens a stream for each renewal.
    - for at most a small part of the TTL.

    A stream's shortest TTL counts for all its leases, since the caller may renew that one next.
    """
    answered_s = ttl_s = inf

    async def renew(m: pb.LeaseKeepAliveRequest) -> pb.LeaseKeepAliveResponse:
        nonlocal answered_s, ttl_s
        backend.rights.use_token()
        now_s = time.monotonic()
        request = LeaseKeepAliveRequest(m.ID)
        spare_s = min(backend.halfway_s.get(m.ID, 0) - now_s, now_s - answered_s)
        wait_s = min(spare_s, ttl_s / WAITS_PER_TTL, backend.limits.renewal_wait_s_max)
        wait_ms = int(1000 * max(0, wait_s))
        header, result = await backend.ask(request, LeaseKeepAliveResponse, wait_ms)
        answered_s, ttl_s = time.monotonic(), min(ttl_s, result.ttl or inf)
        _note_renewal(backend, m.ID, now_s, min(ttl_s, result.ttl))
        return pb.LeaseKeepAliveResponse(
            header=backend.header(header.revision), ID=result.id, TTL=result.ttl
        )

    return pipelined(requests, renew, backend.rights)


def _note_renewal(backend: Backend, lease: int, sent_s: float, ttl_s: float) -> None:
    if len(backend.halfway_s) >= REMEMBERED_LEASES_MAX:
        backend.halfway_s.clear()  # each lease's next renewal then leaves at once
    backend.halfway_s[lease] = sent_s + ttl_s / 2


async def time_to_live(
    backend: Backend, m: pb.LeaseTimeToLiveRequest
) -> pb.LeaseTimeToLiveResponse:
    """Lease.LeaseTimeToLive."""
    asked = LeaseTimeToLiveRequest(m.ID, m.keys)
    header, result = await backend.ask(asked, LeaseTimeToLiveResponse)
    return pb.LeaseTimeToLiveResponse(
        header=backend.header(header.revision),
        ID=result.id,
        TTL=result.ttl,
        grantedTTL=result.granted_ttl,
        keys=result.keys,
    )


async def leases(backend: Backend, _m: pb.LeaseLeasesRequest) -> pb.LeaseLeasesResponse:
    """Lease.LeaseLeases."""
    header, result = await backend.ask(LeaseLeasesRequest(), LeaseLeasesResponse)
    return pb.LeaseLeasesResponse(
        header=backend.header(header.revision),
        leases=[pb.LeaseStatus(ID=lease) for lease in result.leases],
    )
