"""The gateway's handlers for etcd's Lock and Election services.

Locks and elections both work like a queue. Each caller creates a key under the lock's name, and
attaches that key to a lease. The caller with the oldest key holds the lock or leads the election.
The other callers wait, and each of them watches the key just ahead of its own. DWCP's Python client
uses the same queue (`dwcp._recipes.lock_queue`).
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from functools import wraps
from typing import Any, Final

from dwcp import Header, errors
from dwcp._internal import lock_queue
from dwcp_gateway.backend import Backend
from dwcp_gateway.proto import election_pb2 as election
from dwcp_gateway.proto import lock_pb2 as lock
from dwcp_gateway.services.keys import random_lease_id
from dwcp_gateway.services.messages import key_value
from dwcp_protocol.messages.codes import Code
from dwcp_protocol.messages.operations import (
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    Operation,
    PutRequest,
    RangeRequest,
    TxnRequest,
    TxnResponse,
)

NOT_LEADER: Final = "election: not leader"
NO_LEADER: Final = "election: no leader"
NO_LEADER_KEY: Final = '"leader" field must be provided'
SESSION_EXPIRED: Final = "mutex: session is expired"
SESSION_TTL_S: Final = 60
"""As in etcd, a caller without a lease gets a new lease with this TTL. Nothing renews it."""

type _Handler[In, Out] = Callable[[Backend, In], Coroutine[Any, Any, Out]]


def join_wait_ms(backend: Backend, operation: Operation, timeout_ms: int) -> int:
    """How long to delay a request for a lock, in order to batch it with the lock's next release.

    The `Mutex` of etcd's Go client joins the queue with a transaction: a put, followed by a read of
    the oldest key. We delay that transaction if another caller of this gateway is already waiting
    for the lock. The delay does no harm, because the new caller has to wait for a release anyway.
    If each join is batched with a release, a busy lock needs only half as many log entries.

    Returns 0 for all other operations.
    """
    if type(operation) is not TxnRequest:
        return 0
    match operation.success:
        case PutRequest(), RangeRequest(key=prefix, sort_target="CREATE", limit=1):
            wait_ms = min(backend.limits.join_wait_ms, timeout_ms // 10)
            return wait_ms if backend.driver.watches.has_waiter(prefix) else 0
    return 0


def _with_unknown_code[In, Out](handler: _Handler[In, Out]) -> _Handler[In, Out]:
    """Report a handler's refusals with the code UNKNOWN, as etcd does for these services."""

    @wraps(handler)
    async def handle(backend: Backend, request: In) -> Out:
        try:
            return await handler(backend, request)
        except errors.Refused as refused:
            if refused.code == Code.INTERNAL or isinstance(refused, errors.TooLarge):
                raise
            raise errors.Refused(Code.UNKNOWN, refused.message) from None

    return handle


@_with_unknown_code
async def acquire(backend: Backend, request: lock.LockRequest) -> lock.LockResponse:
    """Lock.Lock: waits until the caller holds the lock."""
    lease = request.lease or await _new_lease(backend)
    key, _, revision = await _acquire(backend, request.name, lease, b"")
    return lock.LockResponse(header=backend.header(revision), key=key)


@_with_unknown_code
async def release(backend: Backend, request: lock.UnlockRequest) -> lock.UnlockResponse:
    """Lock.Unlock."""
    header, _ = await backend.ask(DeleteRangeRequest(request.key), DeleteRangeResponse)
    return lock.UnlockResponse(header=backend.header(header.revision))


@_with_unknown_code
async def campaign(
    backend: Backend, request: election.CampaignRequest
) -> election.CampaignResponse:
    """Election.Campaign: waits until the caller is elected."""
    lease = request.lease or await _new_lease(backend)
    key, created, revision = await _acquire(backend, request.name, lease, request.value)
    leader = election.LeaderKey(name=request.name, key=key, rev=created, lease=lease)
    return election.CampaignResponse(header=backend.header(revision), leader=leader)


@_with_unknown_code
async def proclaim(
    backend: Backend, request: election.ProclaimRequest
) -> election.ProclaimResponse:
    """Election.Proclaim: updates the leader's value."""
    _check_leader(request)
    # If the request names no lease, create one. Otherwise the leader's key would never expire.
    lease = request.leader.lease or await _new_lease(backend)
    put = PutRequest(request.leader.key, request.value, lease)
    header, done = await _if_leader(backend, request.leader, put)
    if not done.succeeded:
        raise errors.Refused(Code.UNKNOWN, NOT_LEADER)
    return election.ProclaimResponse(header=backend.header(header.revision))


@_with_unknown_code
async def resign(backend: Backend, request: election.ResignRequest) -> election.ResignResponse:
    """Election.Resign: deletes the candidate's key if it still exists."""
    _check_leader(request)
    header, _ = await _if_leader(backend, request.leader, DeleteRangeRequest(request.leader.key))
    return election.ResignResponse(header=backend.header(header.revision))


@_with_unknown_code
async def leader(backend: Backend, request: election.LeaderRequest) -> election.LeaderResponse:
    """Election.Leader: returns the current leader."""
    revision, oldest = await lock_queue.first(backend, request.name)
    if oldest is None:
        raise errors.Refused(Code.UNKNOWN, NO_LEADER)
    return election.LeaderResponse(header=backend.header(revision), kv=key_value(oldest))


async def observe(
    backend: Backend, requests: AsyncIterator[election.LeaderRequest]
) -> AsyncGenerator[election.LeaderResponse]:
    """Election.Observe: sends an answer whenever the leader or the leader's value changes."""
    async for request in requests:
        async for revision, oldest in lock_queue.observe(backend, request.name):
            if oldest is not None:
                yield election.LeaderResponse(header=backend.header(revision), kv=key_value(oldest))


def _check_leader(request: election.ProclaimRequest | election.ResignRequest) -> None:
    if not request.HasField("leader"):
        raise errors.Refused(Code.UNKNOWN, NO_LEADER_KEY)


async def _if_leader(
    backend: Backend, held: election.LeaderKey, operation: PutRequest | DeleteRangeRequest
) -> tuple[Header, TxnResponse]:
    is_held = lock_queue.created_at(held.key, held.rev)
    return await backend.ask(TxnRequest((is_held,), (operation,)), TxnResponse)


async def _new_lease(backend: Backend) -> int:
    """Create a lease for a caller that has none.

    A caller's key in the queue is named after its lease id. Without a new lease, all such callers
    would have the lease id 0, and would share one key.
    """
    request = LeaseGrantRequest(SESSION_TTL_S, random_lease_id())
    _, granted = await backend.ask(request, LeaseGrantResponse)
    return granted.id


async def _acquire(
    backend: Backend, name: bytes, lease: int, value: bytes
) -> tuple[bytes, int, int]:
    """Join the queue, and wait until the caller's key is the oldest.

    Returns `(key, create_revision, store_revision)`.
    """
    own, revision, before = await lock_queue.join(backend, name, lease, value)
    try:
        while before is not own:
            if before is None:
                raise errors.Refused(Code.UNKNOWN, SESSION_EXPIRED)
            await lock_queue.wait_for_change(backend, before.key, after=revision)
            revision, before = await lock_queue.position(backend, name, own)
    except asyncio.CancelledError:
        # The caller has given up. Delete its key, which would otherwise block the queue until the
        # lease expires.
        await backend.ask(DeleteRangeRequest(own.key), DeleteRangeResponse)
        raise
    return own.key, own.create_revision, revision
