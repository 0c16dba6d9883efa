"""The parts of etcd's Maintenance and Cluster services that apply to DWCP."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Final, Literal, NoReturn

from dwcp import errors
from dwcp.wire.codes import Code
from dwcp.wire.operations import (
    AlarmRequest,
    AlarmResponse,
    DefragmentRequest,
    DefragmentResponse,
    HashKVRequest,
    HashKVResponse,
    StatusRequest,
    StatusResponse,
)
from dwcp.wire.reports import HandOverRequest, HandOverResponse
from dwcp_gateway.backend import ETCD_VERSION, Backend, Unsupported, member_id_of
from dwcp_gateway.proto import rpc_pb2 as pb
from dwcp_gateway.services.etcd_snapshot import snapshot_file
from dwcp_gateway.services.messages import enum_name

_ACTIONS: Final[tuple[Literal["GET", "ACTIVATE", "DEACTIVATE"], ...]] = (
    "GET",
    "ACTIVATE",
    "DEACTIVATE",
)
_ALARMS: Final[tuple[Literal["NONE", "NOSPACE", "CORRUPT"], ...]] = ("NONE", "NOSPACE", "CORRUPT")
DB_BYTES_MIN: Final = 20_480
"""The size that etcd reports for an empty store. Its clients divide by this number."""
NEVER_COMPACTED: Final = -1
POLL_S: Final = 0.1
BAD_TARGET: Final = "etcdserver: bad leader transferee"
NOT_MOVED: Final = "etcdserver: request timed out, leader transfer took too long"
BLOB_BYTES: Final = 32 * 1024
CHECKSUM_BYTES: Final = 32
"""As in etcd, a snapshot's checksum follows in a message of its own."""


async def status(backend: Backend, _m: pb.StatusRequest) -> pb.StatusResponse:
    """Maintenance.Status: the store's status, and the leader."""
    read, result = await backend.ask(StatusRequest(), StatusResponse)
    header = backend.header(read.revision)
    size_bytes = max(result.db_size, DB_BYTES_MIN)
    return pb.StatusResponse(
        header=header,
        version=ETCD_VERSION,
        dbSize=max(size_bytes, result.file_bytes),
        leader=header.member_id,
        raftIndex=read.index,
        raftTerm=header.raft_term,
        raftAppliedIndex=read.index,
        errors=[f"memberID:{header.member_id} alarm:{alarm} " for alarm in result.alarms],
        dbSizeInUse=size_bytes,
        storageVersion=ETCD_VERSION,
        dbSizeQuota=result.quota_bytes,
        downgradeInfo=pb.DowngradeInfo(),
    )


async def alarm(backend: Backend, m: pb.AlarmRequest) -> pb.AlarmResponse:
    """Maintenance.Alarm: alarms belong to the store, not to a member."""
    asked = AlarmRequest(
        enum_name(_ACTIONS, m.action, "action"), enum_name(_ALARMS, m.alarm, "alarm")
    )
    if asked.action == "GET" or asked.alarm == "NONE":
        # `etcdctl endpoint health` lists the alarms, and only the status is open to every client.
        header, store = await backend.ask(StatusRequest(), StatusResponse)
        active = store.alarms if asked.action == "GET" else ()
        names = tuple(name for name in active if asked.alarm in ("NONE", name))
    else:
        header, result = await backend.ask(asked, AlarmResponse)
        names = result.alarms
    member = backend.leader()[0] if asked.action == "GET" else m.memberID
    alarms = [pb.AlarmMember(memberID=member, alarm=name) for name in names]
    return pb.AlarmResponse(header=backend.header(header.revision), alarms=alarms)


async def wait_for_status(backend: Backend, is_done: Callable[[StatusResponse], bool]) -> None:
    """Read the store's status until it shows a change, which no event announces."""
    while not is_done((await backend.ask(StatusRequest(), StatusResponse))[1]):  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)


async def defragment(backend: Backend, _m: pb.DefragmentRequest) -> pb.DefragmentResponse:
    """Maintenance.Defragment: waits until a quorum of the members has given unused space back.

    etcd's answer has no header either.
    """
    await backend.ask(DefragmentRequest(), DefragmentResponse)
    await wait_for_status(backend, lambda status: not status.is_defragmenting)
    return pb.DefragmentResponse()


async def hash_all(backend: Backend, _m: pb.HashRequest) -> pb.HashResponse:
    """Maintenance.Hash: the first 32 bits of the hash of the whole history."""
    header, result = await backend.ask(HashKVRequest(), HashKVResponse)
    return pb.HashResponse(header=backend.header(header.revision), hash=_first_32_bits(result.hash))


async def hash_kv(backend: Backend, m: pb.HashKVRequest) -> pb.HashKVResponse:
    """Maintenance.HashKV: the first 32 bits of the hash up to a revision."""
    header, result = await backend.ask(HashKVRequest(m.revision), HashKVResponse)
    return pb.HashKVResponse(
        header=backend.header(header.revision),
        hash=_first_32_bits(result.hash),
        compact_revision=result.compact_revision or NEVER_COMPACTED,
        hash_revision=result.hash_revision,
    )


async def snapshot(
    backend: Backend, requests: AsyncIterator[pb.SnapshotRequest]
) -> AsyncGenerator[pb.SnapshotResponse, None]:
    """Maintenance.Snapshot: all keys of one revision, in a file that etcd can restore."""
    async for _ in requests:
        await backend.rights.permit_method("Maintenance.Snapshot")  # root may have lost its role
        with await snapshot_file(backend) as file:
            left = file.seek(0, 2) - CHECKSUM_BYTES
            file.seek(0)
            while blob := file.read(min(left, BLOB_BYTES) or CHECKSUM_BYTES):
                left = max(left - len(blob), 0)
                yield pb.SnapshotResponse(remaining_bytes=left, blob=blob, version=ETCD_VERSION)
        return


async def move_leader(backend: Backend, m: pb.MoveLeaderRequest) -> pb.MoveLeaderResponse:
    """Maintenance.MoveLeader: waits until the member leads. etcd's answer has no header either."""
    await backend.ask(StatusRequest(), StatusResponse)  # its replies name the current term
    if backend.leader()[0] == m.targetID:
        return pb.MoveLeaderResponse()
    known = {member_id_of(member.identity): member for member in backend.client.record.members}
    if (target := known.get(m.targetID)) is None:
        raise errors.Refused(Code.FAILED_PRECONDITION, BAD_TARGET)
    if not backend.driver.connected.get(target.name):
        raise errors.Refused(Code.FAILED_PRECONDITION, BAD_TARGET, f"{target.name} is down")
    await backend.ask(HandOverRequest(target.identity), HandOverResponse)
    try:
        async with asyncio.timeout(backend.timeout_ms / 1000):
            await wait_for_status(backend, lambda _: backend.leader()[0] == m.targetID)
    except TimeoutError:
        raise errors.Refused(Code.UNKNOWN, NOT_MOVED) from None
    return pb.MoveLeaderResponse()


async def refuse_downgrade(_backend: Backend, _m: pb.DowngradeRequest) -> pb.DowngradeResponse:
    """Maintenance.Downgrade."""
    raise Unsupported("the cluster version never goes down")


async def members(backend: Backend, m: pb.MemberListRequest) -> pb.MemberListResponse:
    """Cluster.MemberList: lists the members, with the gateways' URLs as the leader's client URLs.

    Members accept only signed envelopes, so etcd's clients must use gateways. If all members had
    their URLs, tools that visit each endpoint would see the same one several times.
    """
    if m.linearizable:
        backend.presence.introduce()  # the members' notices arrive before their replies
        await backend.ask(StatusRequest(), StatusResponse)
    answer = pb.MemberListResponse(header=backend.header(0))  # without a revision, as in etcd
    for one in backend.client.record.members:
        row = answer.members.add(ID=member_id_of(one.identity), name=one.name, peerURLs=[one.peer])
        if answer.header.member_id == row.ID:
            row.clientURLs.extend(backend.presence.urls(backend.rights.caller.dialed))
    return answer


async def refuse_member_change(_backend: Backend, _m: object) -> NoReturn:
    """Cluster.MemberAdd, MemberRemove, MemberUpdate and MemberPromote."""
    raise Unsupported("members are changed in the cluster's manifest, not through etcd's API")


def _first_32_bits(whole: bytes) -> int:
    return int.from_bytes(whole[:4], "big")
