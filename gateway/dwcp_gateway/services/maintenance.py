"""The parts of etcd's Maintenance and Cluster services that apply to DWCP."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Final, Literal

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
DEFRAGMENT_POLL_S_MIN: Final = 0.05
DEFRAGMENT_POLL_S_MAX: Final = 1.0
BLOB_BYTES: Final = 1024 * 1024


async def status(backend: Backend, _m: pb.StatusRequest) -> pb.StatusResponse:
    """Maintenance.Status: the store's status. Always names the first member as the leader."""
    header, result = await backend.ask(StatusRequest(), StatusResponse)
    size_bytes = max(result.db_size, DB_BYTES_MIN)
    return pb.StatusResponse(
        header=backend.header(header.revision),
        version=ETCD_VERSION,
        dbSize=max(size_bytes, result.file_bytes),
        leader=backend.member_id,
        raftIndex=header.index,
        raftTerm=1,
        raftAppliedIndex=header.index,
        errors=[f"alarm:{alarm}" for alarm in result.alarms],
        dbSizeInUse=size_bytes,
        storageVersion=ETCD_VERSION,
        dbSizeQuota=result.quota_bytes,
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
    member = backend.member_id if asked.action == "GET" else m.memberID
    alarms = [pb.AlarmMember(memberID=member, alarm=name) for name in names]
    return pb.AlarmResponse(header=backend.header(header.revision), alarms=alarms)


async def defragment(backend: Backend, _m: pb.DefragmentRequest) -> pb.DefragmentResponse:
    """Maintenance.Defragment: waits until a quorum of the members has given unused space back.

    etcd's answer has no header either.
    """
    await backend.ask(DefragmentRequest(), DefragmentResponse)
    pause_s = DEFRAGMENT_POLL_S_MIN
    while (await backend.ask(StatusRequest(), StatusResponse))[1].is_defragmenting:
        await asyncio.sleep(pause_s)
        pause_s = min(1.25 * pause_s, DEFRAGMENT_POLL_S_MAX)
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
        revision, file = await snapshot_file(backend)
        with file:
            left = file.seek(0, 2)
            file.seek(0)
            while blob := file.read(BLOB_BYTES):
                left -= len(blob)
                yield pb.SnapshotResponse(
                    header=backend.header(revision),
                    remaining_bytes=left,
                    blob=blob,
                    version=ETCD_VERSION,
                )
        return


async def refuse_move_leader(_backend: Backend, _m: pb.MoveLeaderRequest) -> pb.MoveLeaderResponse:
    """Maintenance.MoveLeader."""
    raise Unsupported("replicas choose their leader: use the web console to make it hand over")


async def refuse_downgrade(_backend: Backend, _m: pb.DowngradeRequest) -> pb.DowngradeResponse:
    """Maintenance.Downgrade."""
    raise Unsupported("there is only one version of the storage")


async def members(backend: Backend, _m: pb.MemberListRequest) -> pb.MemberListResponse:
    """Cluster.MemberList: lists the replicas, each with the gateway's URL as its client URL.

    Replicas accept only signed envelopes, so etcd's clients must use the gateway.
    """
    urls = [backend.advertised] if backend.address else []
    listed = [
        pb.Member(
            ID=member_id_of(member.identity),
            name=member.name,
            peerURLs=[member.peer],
            clientURLs=urls,
        )
        for member in backend.client.record.members
    ]
    return pb.MemberListResponse(header=backend.header(0), members=listed)  # as in etcd


_USE_THE_MANIFEST: Final = "members are changed in the cluster's manifest, not through etcd's API"


async def refuse_member_add(_backend: Backend, _m: pb.MemberAddRequest) -> pb.MemberAddResponse:
    """Cluster.MemberAdd."""
    raise Unsupported(_USE_THE_MANIFEST)


async def refuse_member_remove(
    _backend: Backend, _m: pb.MemberRemoveRequest
) -> pb.MemberRemoveResponse:
    """Cluster.MemberRemove."""
    raise Unsupported(_USE_THE_MANIFEST)


async def refuse_member_update(
    _backend: Backend, _m: pb.MemberUpdateRequest
) -> pb.MemberUpdateResponse:
    """Cluster.MemberUpdate."""
    raise Unsupported(_USE_THE_MANIFEST)


async def refuse_member_promote(
    _backend: Backend, _m: pb.MemberPromoteRequest
) -> pb.MemberPromoteResponse:
    """Cluster.MemberPromote."""
    raise Unsupported(_USE_THE_MANIFEST)


def _first_32_bits(whole: bytes) -> int:
    return int.from_bytes(whole[:4], "big")
