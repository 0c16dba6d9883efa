"""The event loop closes each descriptor once, and leaves no task behind."""

import asyncio
import socket
import ssl
import struct
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import pytest
import uvloop

from dwcp_runtime.server.event_loop import EventLoop
from dwcp_runtime.tls import self_signed


async def connect_to_a_peer_that_resets() -> socket.socket:
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = socket.create_connection(server.getsockname())
        with server.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with pytest.raises(ConnectionError):
        await asyncio.open_connection(sock=client, ssl=tls, server_hostname="peer")
    return client


def keeps_a_closed_descriptor(new_loop: Callable[[], asyncio.AbstractEventLoop]) -> bool:
    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(connect_to_a_peer_that_resets()).detach() >= 0


def test_a_reset_before_the_handshake_leaves_nothing_to_close() -> None:
    assert not keeps_a_closed_descriptor(EventLoop)


async def connect_with_tls(pem: Path) -> tuple[asyncio.Transport, ssl.SSLSocket]:
    client_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client_context.check_hostname = False
    client_context.verify_mode = ssl.CERT_NONE
    server_context.load_cert_chain(pem)
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as server:
        (transport, _), peer = await asyncio.gather(
            loop.create_connection(asyncio.Protocol, *server.getsockname(), ssl=client_context),
            asyncio.to_thread(
                lambda: server_context.wrap_socket(server.accept()[0], server_side=True)
            ),
        )
    return transport, peer


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # as an error, it would hang the close
@pytest.mark.parametrize("new_loop", [EventLoop, uvloop.new_event_loop])
def test_only_plain_uvloop_logs_a_write_after_its_end(
    new_loop: Callable[[], asyncio.AbstractEventLoop],
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    key = self_signed.make_key_pem()
    pem = tmp_path / "peer.pem"
    pem.write_bytes(key + self_signed.make_certificate_pem(key, "peer"))
    with asyncio.Runner(loop_factory=new_loop) as runner:
        transport, peer = runner.run(connect_with_tls(pem))
    with peer, suppress(RuntimeError), closing(transport):
        transport.write(b"x")
    assert ("handler is closed" in caplog.text) is (new_loop is not EventLoop)


def test_a_connection_that_arrives_while_the_loop_ends_is_cancelled() -> None:
    """asyncio.Runner cancels the tasks that exist, and then runs the loop until they have ended."""
    handlers: list[asyncio.Task[None] | None] = []
    arrived = asyncio.Event()

    async def handle(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        handlers.append(asyncio.current_task())
        arrived.set()
        with closing(writer), suppress(asyncio.CancelledError):
            await asyncio.Future()

    async def connect_when_cancelled(server: asyncio.Server) -> None:
        with closing(server), suppress(asyncio.CancelledError):
            try:
                await asyncio.Future()
            finally:
                with socket.create_connection(server.sockets[0].getsockname()):
                    await asyncio.wait_for(arrived.wait(), 10)

    with asyncio.Runner(loop_factory=EventLoop) as runner:
        server = runner.run(asyncio.start_server(handle, "127.0.0.1", 0))
        _last = runner.get_loop().create_task(connect_when_cancelled(server))
        runner.run(asyncio.sleep(0))
    assert [task is not None and task.done() for task in handlers] == [True]
