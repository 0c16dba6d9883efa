"""Delay the packets between pods, like `tc netem`, which not every kernel has.

An iptables rule holds each packet in a netfilter queue. A thread tells the kernel when to let it
pass. Packets keep their order. The numbers are those of <linux/netfilter/nfnetlink_queue.h>.
"""

from __future__ import annotations

import select
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager

from support.sandbox.host import network
from support.sandbox.layout import Layout
from support.sandbox.shell import SandboxError, run

NETLINK_NETFILTER = 12
QUEUE = 0
PACKET, VERDICT, CONFIG = 0x300, 0x301, 0x302
BIND = struct.pack("=HHB3x", 8, 1, 1)
COPY_METADATA = struct.pack("=HH4xB3x", 9, 2, 1)
ACCEPT = struct.pack("=HH", 12, 2) + struct.pack("!I", 1)
PACKET_ID = slice(24, 28)
IDLE_S = 0.1


def delayed(
    layout: Layout, port: int, one_way_s: Callable[[], float]
) -> AbstractContextManager[None]:
    """While the block runs, delay each TCP packet from or to `port` by `one_way_s()`."""
    return delayed_matching(layout, [f"-p tcp -m multiport --ports {port}"], one_way_s)


@contextmanager
def delayed_matching(
    layout: Layout, matches: Sequence[str], one_way_s: Callable[[], float]
) -> Iterator[None]:
    """While the block runs, delay each packet that fits one of these matches of iptables."""
    iptables = [*layout.enter, "iptables", "--wait", "--table", "mangle"]
    rules = [f"FORWARD {match} -j NFQUEUE --queue-bypass".split() for match in matches]
    stop = threading.Event()
    with network.inside(layout, _open_queue) as queue, ThreadPoolExecutor(1) as pool:
        running = pool.submit(_release, queue, one_way_s, stop)
        try:
            for rule in rules:
                run([*iptables, "--append", *rule])
            yield
        finally:
            try:
                for rule in rules:
                    run([*iptables, "--delete", *rule])
            finally:
                stop.set()
            running.result()


def _open_queue() -> socket.socket:
    queue = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
    queue.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * 1024 * 1024)
    _send(queue, CONFIG, BIND + COPY_METADATA)
    return queue


def _send(queue: socket.socket, kind: int, attributes: bytes) -> None:
    body = struct.pack("!2xH", QUEUE) + attributes
    queue.send(struct.pack("=IHH8x", 16 + len(body), kind, 1) + body)


def _release(queue: socket.socket, one_way_s: Callable[[], float], stop: threading.Event) -> None:
    held: deque[tuple[float, bytes]] = deque()
    count = 0
    while held or not stop.is_set():
        wait_s = held[0][0] - time.monotonic() if held else IDLE_S
        if wait_s <= 0:
            _send(queue, VERDICT, ACCEPT + held.popleft()[1])
        elif select.select([queue], [], [], wait_s)[0]:
            message = queue.recv(4096)
            if struct.unpack_from("=4xH", message) == (PACKET,):
                held.append((time.monotonic() + one_way_s(), message[PACKET_ID]))
                count += 1
    if not count:
        raise SandboxError("no packet was delayed: try `modprobe nfnetlink_queue`")
