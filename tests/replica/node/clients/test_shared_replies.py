"""The replies of one entry share a signature, and those of one session share a frame."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import msgspec
import pytest

from dwcp._client import Client
from dwcp._connections.connection import Incoming
from dwcp._driver.driver import driver_of
from dwcp._session.operation_queue import Limits
from dwcp._session.reply_checker import ReplyChecker
from dwcp_protocol.limits.channel import Assembler
from dwcp_protocol.messages.envelope import (
    LARGE_REPLY_BYTES,
    ClaimSession,
    Envelope,
    Rejected,
    Reply,
)
from dwcp_protocol.messages.hello import ServerHello, client_hello
from dwcp_protocol.messages.operations import RangeRequest
from dwcp_protocol.messages.shared_replies import (
    CLAIMED_REPLIES_MAX,
    SHARED_REPLIES_MAX,
    SharedReplies,
)
from dwcp_replica.consensus.effects import Submit
from dwcp_replica.limits import NodeLimits
from dwcp_runtime.identity import Ed25519Verifier
from support.replica.counts import Counts
from support.replica.harness import PATIENT, RawClient, Tasks
from support.wait import until

Socket = aiohttp.ClientWebSocketResponse


async def open_sessions(
    cluster: Tasks, stack: AsyncExitStack, shared: list[bool]
) -> list[tuple[RawClient, Socket]]:
    """New sessions, each with a connection to the leader that has claimed it."""
    clients = [RawClient(cluster.genesis.record, cluster.client) for _ in shared]
    openings = [client.opening() for client in clients]
    for client, opening in zip(clients, openings, strict=True):
        client.opened((await cluster.http.post_all(cluster.places, opening))[0])
    url = f"{cluster.places[0].url}/dwcp/v1/connect"
    sessions = []
    for client, wanted in zip(clients, shared, strict=True):
        socket = await stack.enter_async_context(cluster.http.session.ws_connect(url))
        hello = msgspec.msgpack.decode(await socket.receive_bytes(), type=ServerHello)
        answer = client_hello(cluster.genesis.record.hash(), cluster.client, hello)
        for frame in (answer, ClaimSession(client.session, wanted), "junk"):
            await socket.send_bytes(msgspec.msgpack.encode(frame))
        await receive(socket, 1)  # so the claim has arrived
        sessions.append((client, socket))
    return sessions


async def receive(socket: Socket, count: int) -> list[Incoming]:
    frames: list[bytes] = []
    assembler = Assembler(lambda: None)  # these replies fit into the first window
    while len(frames) < count:
        if frame := assembler.take(await socket.receive_bytes(timeout=10), 0):
            frames.append(frame)
    return [msgspec.msgpack.decode(frame, type=Incoming) for frame in frames]


def order(cluster: Tasks, envelopes: list[Envelope]) -> None:
    """A Raft leader proposes the first envelope at once. All others share the next entry."""
    leader = cluster.running[cluster.places[0].name].running
    assert leader is not None
    for envelope in envelopes:
        leader.engine.inbox.put(Submit(envelope))


def raft(directory: Path) -> Tasks:
    # The engine answers whenever it yields, so a slow machine would split the replies.
    cluster = Tasks(directory, limits=NodeLimits(execute_s_max=60))
    cluster.operator.protocol = "raft"
    return cluster


@pytest.mark.thorough
async def test_sessions_that_ask_for_it_get_one_frame_and_one_signature(tmp_path: Path) -> None:
    async with raft(tmp_path) as cluster, AsyncExitStack() as stack:
        await cluster.bootstrap(PATIENT)
        sessions = await open_sessions(cluster, stack, shared=[True, True, False])
        (ann, anns_socket), (_, bobs_socket), (_, old_socket) = sessions
        first = ann.put(b"large", bytes(LARGE_REPLY_BYTES))
        puts = [client.put(b"k") for client, _ in sessions for _ in range(3)]
        order(cluster, [first, *puts, ann.envelope(RangeRequest(b"large"))])

        alone, large, anns = await receive(anns_socket, 3)
        (bobs,) = await receive(bobs_socket, 1)
        olds = await receive(old_socket, 3)
        assert {type(reply) for reply in (large, *olds)} == {Reply}
        assert isinstance(alone, SharedReplies), "only this form has room for the basis"
        assert isinstance(anns, SharedReplies)
        assert isinstance(bobs, SharedReplies)

        shared = [*anns.replies, *bobs.replies]
        assert [reply.request for reply in shared] == [put.digest() for put in puts[:6]]
        assert len({reply.sig for reply in shared}) == 1
        assert len({reply.salt for reply in shared}) == 6
        checker = ReplyChecker(cluster.genesis.record, Ed25519Verifier())
        assert [checker.refuse(0, reply, bytes(64)) for reply in shared] == [None] * 6


@pytest.mark.thorough
async def test_a_frame_has_a_limited_number_of_replies(tmp_path: Path) -> None:
    async with raft(tmp_path) as cluster, AsyncExitStack() as stack:
        await cluster.bootstrap(PATIENT)
        ((client, socket),) = await open_sessions(cluster, stack, shared=[True])
        puts = [client.put(b"k") for _ in range(1 + CLAIMED_REPLIES_MAX + 2)]
        order(cluster, puts)
        frames = await receive(socket, 3)
        if sum(len(frame.replies) for frame in frames) < len(puts):  # the second was alone too
            frames += await receive(socket, 1)
        assert max(len(frame.replies) for frame in frames) == CLAIMED_REPLIES_MAX
        answered = [reply.request for frame in frames for reply in frame.replies]
        assert sorted(answered) == sorted(put.digest() for put in puts)


async def test_a_removed_member_shares_no_replies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """See Admission._was_removed_before."""
    async with raft(tmp_path) as cluster, AsyncExitStack() as stack:
        await cluster.bootstrap(PATIENT)
        ((client, socket),) = await open_sessions(cluster, stack, shared=[True])
        leader = cluster.running[cluster.places[0].name].running
        removed_after = leader.store.applied_index + 1
        monkeypatch.setattr(
            leader.admission, "_was_removed_before", lambda index: index > removed_after
        )
        puts = [client.put(b"k") for _ in range(3)]
        order(cluster, puts)
        await until(lambda: leader.store.applied_index > removed_after, what="all is executed")
        await socket.send_bytes(b"not a message")
        before, after = await receive(socket, 2)
        assert [reply.request for reply in before.replies] == [puts[0].digest()]
        assert isinstance(after, Rejected), "nothing came in between"


@pytest.mark.thorough
async def test_a_client_needs_fewer_frames_than_envelopes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unfolded = Limits(in_flight_max=SHARED_REPLIES_MAX, envelope_operations_max=1, apart_ms=0)
    async with raft(tmp_path) as cluster:
        await cluster.bootstrap(PATIENT)
        async with Client.connect(cluster.genesis, cluster.client, limits=unfolded) as client:
            await until(lambda: all(client.connected.values()), what="all are connected")
            await client.put("k", "v")
            counts = Counts(monkeypatch)
            await asyncio.gather(*(client.put(f"k{n}", "v") for n in range(SHARED_REPLIES_MAX)))
            assert driver_of(client).envelopes == 1 + SHARED_REPLIES_MAX
            assert counts.now["replies"] < SHARED_REPLIES_MAX, (
                "unshared, there would be twice as many"
            )
            assert not client.liars
