"""A connection that fails must not close a descriptor that belongs to something else."""

import asyncio
import socket
import ssl
import struct
from collections.abc import Callable

import pytest
import uvloop

from dwcp.event_loop import EventLoop


async def connect_to_a_peer_that_resets() -> socket.socket:
    with socket.create_server(("127.0.0.1", 0)) as server:
        ours = socket.create_connection(server.getsockname())
        with server.accept()[0] as theirs:
            theirs.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with pytest.raises(ConnectionError):
        await asyncio.open_connection(sock=ours, ssl=tls, server_hostname="peer")
    return ours


def keeps_a_closed_descriptor(new_loop: Callable[[], asyncio.AbstractEventLoop]) -> bool:
    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(connect_to_a_peer_that_resets()).detach() >= 0


def test_a_reset_before_the_handshake_leaves_nothing_to_close() -> None:
    assert not keeps_a_closed_descriptor(EventLoop)


def test_uvloop_still_needs_the_workaround() -> None:
    assert keeps_a_closed_descriptor(uvloop.new_event_loop), "remove dwcp/event_loop.py"
